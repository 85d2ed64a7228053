//! Stores the account in a PostgreSQL table. The row has a `fence` column for the highest fencing token that
//! it has seen. Each `UPDATE` compares the request's token with that column in its `WHERE` clause, so no
//! other write can come between the check and the update.

use std::{num::NonZeroU64, sync::Arc};

use redlock_redis_rs::async_trait;
use tokio_postgres::{Client, NoTls, types::ToSql};

use crate::{
    account::{Account, AccountError},
    story::{BoxError, unique_name},
};

/// A table with a unique name, which exists only while the example runs.
pub(crate) struct Table {
    url: String,
    name: String,
}

impl Table {
    pub(crate) async fn create(url: &str) -> Result<Self, BoxError> {
        let name = unique_name("paused_writer");
        let columns = "id text PRIMARY KEY, balance bigint NOT NULL, fence bigint NOT NULL DEFAULT 0";
        connect(url).await?.batch_execute(&format!("CREATE TABLE {name} ({columns})")).await?;
        Ok(Self { url: url.to_owned(), name })
    }

    /// Inserts an account, and returns a handle to it for each of the two clients. Each handle has its own
    /// database connection.
    pub(crate) async fn account(
        &self,
        balance: i64,
        fenced: bool,
    ) -> Result<[Arc<dyn Account>; 2], BoxError> {
        let id = if fenced { "fenced" } else { "plain" };
        let insert = format!("INSERT INTO {} (id, balance) VALUES ($1, $2)", self.name);
        connect(&self.url).await?.execute(&insert, &[&id, &balance]).await?;
        Ok([self.row(id, fenced).await?, self.row(id, fenced).await?])
    }

    pub(crate) async fn drop(self) -> Result<(), BoxError> {
        Ok(connect(&self.url).await?.batch_execute(&format!("DROP TABLE {}", self.name)).await?)
    }

    async fn row(&self, id: &'static str, fenced: bool) -> Result<Arc<dyn Account>, BoxError> {
        let row = Row { client: connect(&self.url).await?, table: self.name.clone(), id };
        Ok(if fenced { Arc::new(FencedRow(row)) } else { Arc::new(UnfencedRow(row)) })
    }
}

/// One client's connection to the database, and the location of the account's row.
struct Row {
    client: Client,
    table: String,
    id: &'static str,
}

impl Row {
    /// Runs `sql` and returns the first column of the resulting row, or `None` if no row matched.
    async fn query_number(
        &self,
        sql: String,
        values: &[&(dyn ToSql + Sync)],
    ) -> Result<Option<i64>, AccountError> {
        let row = self.client.query_opt(&sql, values).await?;
        Ok(row.map(|row| row.try_get(0)).transpose()?)
    }
}

/// An account row that ignores fencing tokens and accepts every write.
struct UnfencedRow(Row);

#[async_trait]
impl Account for UnfencedRow {
    async fn read(&self, _: Option<NonZeroU64>) -> Result<i64, AccountError> {
        let Row { table, id, .. } = &self.0;
        let select = format!("SELECT balance FROM {table} WHERE id = $1");
        self.0.query_number(select, &[id]).await?.ok_or_else(no_row)
    }

    async fn write(&self, balance: i64, _: Option<NonZeroU64>) -> Result<(), AccountError> {
        let Row { table, id, .. } = &self.0;
        let update = format!("UPDATE {table} SET balance = $1 WHERE id = $2 RETURNING balance");
        self.0.query_number(update, &[&balance, id]).await?.map(drop).ok_or_else(no_row)
    }
}

/// An account row that rejects any fencing token that is lower than the token in its `fence` column.
struct FencedRow(Row);

impl FencedRow {
    /// Builds the error for an `UPDATE` that matched no row, by reading the row's current fencing token. This
    /// extra query only improves the error message. The `UPDATE` has already rejected the request.
    async fn rejection_reason(&self) -> AccountError {
        let Row { table, id, .. } = &self.0;
        let select = format!("SELECT fence FROM {table} WHERE id = $1");
        match self.0.query_number(select, &[id]).await {
            Ok(Some(highest)) => match u64::try_from(highest).ok().and_then(NonZeroU64::new) {
                Some(highest) => AccountError::Stale { highest },
                None => AccountError::Other(format!("the row has the fencing token {highest}").into()),
            },
            Ok(None) => no_row(),
            Err(error) => error,
        }
    }
}

#[async_trait]
impl Account for FencedRow {
    /// Reads the balance with an `UPDATE` that also stores the fencing token. From then on, the row rejects
    /// earlier lock holders, so they cannot change the balance between this read and the following write.
    async fn read(&self, fence: Option<NonZeroU64>) -> Result<i64, AccountError> {
        let Row { table, id, .. } = &self.0;
        let fence = fence_to_bigint(fence)?;
        let update = format!("UPDATE {table} SET fence = $1 WHERE id = $2 AND fence <= $1 RETURNING balance");
        match self.0.query_number(update, &[&fence, id]).await? {
            Some(balance) => Ok(balance),
            None => Err(self.rejection_reason().await),
        }
    }

    async fn write(&self, balance: i64, fence: Option<NonZeroU64>) -> Result<(), AccountError> {
        let Row { client, table, id } = &self.0;
        let fence = fence_to_bigint(fence)?;
        let update = format!("UPDATE {table} SET balance = $1, fence = $2 WHERE id = $3 AND fence <= $2");
        match client.execute(&update, &[&balance, &fence, id]).await? {
            0 => Err(self.rejection_reason().await),
            _ => Ok(()),
        }
    }
}

impl From<tokio_postgres::Error> for AccountError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Other(error.into())
    }
}

/// Converts a fencing token for the `fence` column. Fencing tokens are below 2^53, so they always fit into a
/// `bigint`.
fn fence_to_bigint(fence: Option<NonZeroU64>) -> Result<i64, AccountError> {
    i64::try_from(fence.ok_or_else(AccountError::no_token)?.get())
        .map_err(|error| AccountError::Other(error.into()))
}

fn no_row() -> AccountError {
    AccountError::Other("the account's row no longer exists".into())
}

async fn connect(url: &str) -> Result<Client, BoxError> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    // This task does the connection's I/O until the client is dropped. Its result can be ignored, because a
    // connection error also makes the client's requests fail.
    tokio::spawn(async move { drop(connection.await) });
    Ok(client)
}

//! Chooses where the account is stored: in memory, or in PostgreSQL if the user passes `--postgres`. The
//! scenario sees only the `Account` trait, so it runs unchanged on both stores.

use std::sync::{Arc, Mutex};

use redlock_redis_rs::FencedRegister;

#[cfg(feature = "postgres")]
use crate::postgres::Table;
use crate::{
    account::{Account, FencedAccount, UnfencedAccount},
    story::{BoxError, INITIAL_BALANCE},
};

pub(crate) enum Store {
    Memory,
    #[cfg(feature = "postgres")]
    Postgres(Table),
}

impl Store {
    pub(crate) async fn open(postgres: Option<&str>) -> Result<Self, BoxError> {
        match postgres {
            None => Ok(Self::Memory),
            #[cfg(feature = "postgres")]
            Some(url) => Ok(Self::Postgres(Table::create(url).await?)),
            #[cfg(not(feature = "postgres"))]
            Some(_) => Err("--postgres needs a build with `--features postgres`".into()),
        }
    }

    /// Creates an account, and returns a handle to it for each of the two clients. If `fenced` is set, the
    /// account checks fencing tokens.
    pub(crate) async fn account(&self, fenced: bool) -> Result<[Arc<dyn Account>; 2], BoxError> {
        match self {
            Self::Memory if fenced => Ok(two_handles(FencedAccount(FencedRegister::new(INITIAL_BALANCE)))),
            Self::Memory => Ok(two_handles(UnfencedAccount(Mutex::new(INITIAL_BALANCE)))),
            #[cfg(feature = "postgres")]
            Self::Postgres(table) => table.account(INITIAL_BALANCE, fenced).await,
        }
    }

    pub(crate) async fn close(self) -> Result<(), BoxError> {
        match self {
            Self::Memory => Ok(()),
            #[cfg(feature = "postgres")]
            Self::Postgres(table) => table.drop().await,
        }
    }
}

fn two_handles(account: impl Account + 'static) -> [Arc<dyn Account>; 2] {
    let account: Arc<dyn Account> = Arc::new(account);
    [account.clone(), account]
}

//! Defines the account that the lock protects, and two in-memory implementations of it. `UnfencedAccount`
//! accepts every write. `FencedAccount` rejects a request whose fencing token is lower than the highest token
//! it has seen, which stops a late write from a former lock holder.

use std::{
    error::Error,
    fmt,
    num::NonZeroU64,
    sync::{Mutex, PoisonError},
};

use redlock_redis_rs::{FencedRegister, StaleFence, async_trait};

/// A client's handle to the account. The client passes its lock's fencing token with every request, or `None`
/// if the lock has no fencing token.
#[async_trait]
pub(crate) trait Account: Send + Sync {
    async fn read(&self, fence: Option<NonZeroU64>) -> Result<i64, AccountError>;

    async fn write(&self, balance: i64, fence: Option<NonZeroU64>) -> Result<(), AccountError>;
}

/// The reason why a read or a write of the account failed.
#[derive(Debug)]
pub(crate) enum AccountError {
    /// The request's fencing token is outdated, because the store has already seen the token `highest`.
    Stale { highest: NonZeroU64 },
    /// The request failed for another reason, such as a database error or a missing fencing token.
    Other(Box<dyn Error + Send + Sync>),
}

impl AccountError {
    pub(crate) fn no_token() -> Self {
        Self::Other("the request has no fencing token".into())
    }
}

impl From<StaleFence> for AccountError {
    fn from(stale: StaleFence) -> Self {
        Self::Stale { highest: stale.highest }
    }
}

impl fmt::Display for AccountError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stale { highest } => write!(f, "the store has seen the higher fencing token {highest}"),
            Self::Other(error) => error.fmt(f),
        }
    }
}

impl Error for AccountError {}

/// An in-memory account that ignores fencing tokens, as most data stores do.
pub(crate) struct UnfencedAccount(pub(crate) Mutex<i64>);

#[async_trait]
impl Account for UnfencedAccount {
    async fn read(&self, _: Option<NonZeroU64>) -> Result<i64, AccountError> {
        Ok(*self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    async fn write(&self, balance: i64, _: Option<NonZeroU64>) -> Result<(), AccountError> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = balance;
        Ok(())
    }
}

/// An in-memory account that rejects any fencing token that is lower than the highest token it has seen.
pub(crate) struct FencedAccount(pub(crate) FencedRegister<i64>);

#[async_trait]
impl Account for FencedAccount {
    async fn read(&self, fence: Option<NonZeroU64>) -> Result<i64, AccountError> {
        Ok(self.0.read(fence.ok_or_else(AccountError::no_token)?)?)
    }

    async fn write(&self, balance: i64, fence: Option<NonZeroU64>) -> Result<(), AccountError> {
        Ok(self.0.write(fence.ok_or_else(AccountError::no_token)?, balance)?)
    }
}

//! A stand-in for a data store that checks fencing tokens, so that users can test their services without a
//! database. The register keeps one value and the highest fencing token it has seen, and rejects any read or
//! write with a lower fencing token.

use std::{
    num::NonZeroU64,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// An in-memory value that rejects stale fencing tokens, for use in unit tests.
///
/// Use it in place of a database that checks fencing tokens. The register remembers the highest [fencing
/// token](crate::Lock::fence) that it has seen, and rejects every read or write with a lower one.
///
/// The register also records the fencing token of each read, which makes a read-modify-write sequence safe.
/// Once a new holder has read the value, an earlier holder can no longer change it.
///
/// # Examples
///
/// ```
/// use std::num::NonZeroU64;
/// use redlock_core::FencedRegister;
///
/// let [first, second] = [33, 34].map(|fence| NonZeroU64::new(fence).unwrap());
/// let balance = FencedRegister::new(100);
/// assert_eq!(balance.read(first), Ok(100));
///
/// // The first holder stalls, its lock expires, and a second client acquires the lock.
/// assert_eq!(balance.read(second), Ok(100));
///
/// // The register rejects the first holder's late write.
/// let late = balance.write(first, 110).unwrap_err();
/// assert_eq!(late.to_string(), "the fencing token 33 is stale: a later holder has already used token 34");
/// assert_eq!(balance.write(second, 150), Ok(()));
/// assert_eq!(balance.get(), 150);
/// ```
#[derive(Debug, Default)]
pub struct FencedRegister<T> {
    state: Mutex<Written<T>>,
}

impl<T> FencedRegister<T> {
    /// Creates a register that contains `value` and has not seen any fencing token yet.
    #[must_use]
    pub fn new(value: T) -> Self {
        Self { state: Mutex::new(Written { value, highest: None }) }
    }

    /// Replaces the value, and records `fence` as the highest fencing token seen.
    ///
    /// After this call, any read or write with a lower fencing token fails. A holder can write any number of
    /// times with the same fencing token.
    ///
    /// # Errors
    ///
    /// Returns [`StaleFence`] and leaves the value unchanged if the register has seen a fencing token higher
    /// than `fence`.
    pub fn write(&self, fence: NonZeroU64, value: T) -> Result<(), StaleFence> {
        self.check_fence(fence)?.value = value;
        Ok(())
    }

    /// Returns a clone of the value, and records `fence` as the highest fencing token seen.
    ///
    /// After this call, any read or write with a lower fencing token fails. An earlier holder therefore
    /// cannot change the value that you have just read.
    ///
    /// # Errors
    ///
    /// Returns [`StaleFence`] if the register has seen a fencing token higher than `fence`. A higher fencing
    /// token belongs to a later holder, so the caller has lost its lock and should stop.
    pub fn read(&self, fence: NonZeroU64) -> Result<T, StaleFence>
    where
        T: Clone,
    {
        Ok(self.check_fence(fence)?.value.clone())
    }

    /// Returns a clone of the value without checking or recording a fencing token. Use this method in a
    /// test's assertions.
    #[must_use]
    pub fn get(&self) -> T
    where
        T: Clone,
    {
        self.state().value.clone()
    }

    /// Returns the highest fencing token that the register has seen, or `None` if it has not seen any.
    #[must_use]
    pub fn highest(&self) -> Option<NonZeroU64> {
        self.state().highest
    }

    /// Rejects `fence` if it is stale, and otherwise records it as the highest fencing token seen. Returns
    /// the locked state, so that the check and the caller's read or write are one atomic step.
    fn check_fence(&self, fence: NonZeroU64) -> Result<MutexGuard<'_, Written<T>>, StaleFence> {
        let mut state = self.state();
        match state.highest {
            Some(highest) if fence < highest => Err(StaleFence { fence, highest }),
            _ => {
                state.highest = Some(fence);
                Ok(state)
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, Written<T>> {
        // Ignore poisoning: a panic in `T::clone` poisons the mutex, but leaves the state intact.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The error that a [`FencedRegister`] returns for an outdated fencing token.
///
/// The error means that another client has acquired the lock since the rejected fencing token was issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the fencing token {fence} is stale: a later holder has already used token {highest}")]
#[non_exhaustive]
pub struct StaleFence {
    /// The fencing token that the register rejected.
    pub fence: NonZeroU64,
    /// The highest fencing token that the register has seen.
    pub highest: NonZeroU64,
}

/// The register's current value, and the highest fencing token of any accepted read or write.
#[derive(Debug, Default)]
struct Written<T> {
    value: T,
    highest: Option<NonZeroU64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(number: u64) -> NonZeroU64 {
        NonZeroU64::new(number).unwrap()
    }

    #[test]
    fn stale_fencing_token_is_rejected_and_changes_nothing() {
        let register = FencedRegister::new("a");
        assert_eq!(register.highest(), None);
        assert_eq!(register.write(token(5), "b"), Ok(()));
        let stale = StaleFence { fence: token(4), highest: token(5) };
        assert_eq!(register.write(token(4), "c"), Err(stale));
        assert_eq!(register.read(token(4)), Err(stale));
        assert_eq!((register.get(), register.highest()), ("b", Some(token(5))));
    }

    #[test]
    fn writes_with_equal_or_higher_fencing_tokens_succeed() {
        let register = FencedRegister::new(0);
        for (number, value) in [(5, 1), (5, 2), (9, 3), (9, 4), (1_000, 5)] {
            assert_eq!(register.write(token(number), value), Ok(()));
            assert_eq!(register.get(), value);
        }
    }

    #[test]
    fn read_by_later_holder_blocks_writes_by_earlier_holders() {
        let register = FencedRegister::new(100);
        assert_eq!(register.read(token(1)), Ok(100));
        assert_eq!(register.read(token(2)), Ok(100));
        assert_eq!(
            register.write(token(1), 110),
            Err(StaleFence { fence: token(1), highest: token(2) }),
            "the second holder has already read the value, so it would overwrite this write"
        );
        assert_eq!(register.write(token(2), 150), Ok(()));
    }

    #[test]
    fn get_method_does_not_record_a_fencing_token() {
        let register = FencedRegister::<u32>::default();
        assert_eq!((register.get(), register.highest()), (0, None));
        assert_eq!(register.write(token(1), 1), Ok(()));
    }
}

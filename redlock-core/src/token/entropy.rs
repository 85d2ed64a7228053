//! Supplies the random bytes for lock tokens and for jitter.
//!
//! The bytes come from the operating system, unless the user has given the builder a custom source, for
//! example to make a simulation reproducible. [`EntropyRng`] adapts either source to the traits of the `rand`
//! crate.

use std::sync::{Mutex, PoisonError};

use rand::{TryRng, rngs::SysRng};

/// A source of random bytes that many tasks can share. A custom source is a plain closure, so that the `rand`
/// crate is not part of the public API.
pub(crate) enum Entropy {
    /// The operating system's generator. It has no mutex, because a mutex would make all threads wait for
    /// each other's system calls.
    System(fn(&mut [u8])),
    /// A generator that the user has supplied.
    Custom(Mutex<Box<Fill>>),
}

/// A function that fills a slice with random bytes.
type Fill = dyn FnMut(&mut [u8]) + Send;

impl Entropy {
    pub(crate) fn new(fill: impl FnMut(&mut [u8]) + Send + 'static) -> Self {
        Self::Custom(Mutex::new(Box::new(fill)))
    }

    /// Returns the operating system's generator, after reading one byte to check that it works. A generator
    /// that has worked once is not expected to fail later.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error message if the check fails.
    pub(crate) fn system() -> Result<Self, String> {
        SysRng.try_fill_bytes(&mut [0]).map_err(|error| error.to_string())?;
        Ok(Self::System(fill_from_system))
    }

    /// Calls `f` with a generator that reads from this source. A custom source stays locked during the call,
    /// so `f` receives consecutive bytes even if other tasks use the source too.
    pub(crate) fn with_rng<T>(&self, f: impl FnOnce(&mut EntropyRng<'_>) -> T) -> T {
        match self {
            Self::System(fill) => f(&mut EntropyRng::System(*fill)),
            Self::Custom(fill) => {
                f(&mut EntropyRng::Custom(&mut **fill.lock().unwrap_or_else(PoisonError::into_inner)))
            }
        }
    }
}

/// A borrowed [`Entropy`] source that implements the generator traits of the `rand` crate.
pub(crate) enum EntropyRng<'a> {
    System(fn(&mut [u8])),
    Custom(&'a mut Fill),
}

impl EntropyRng<'_> {
    pub(crate) fn fill(&mut self, bytes: &mut [u8]) {
        match self {
            Self::System(fill) => fill(bytes),
            Self::Custom(fill) => fill(bytes),
        }
    }

    pub(crate) fn is_system(&self) -> bool {
        matches!(self, Self::System(_))
    }

    fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.fill(&mut bytes);
        bytes
    }
}

impl TryRng for EntropyRng<'_> {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        Ok(u32::from_le_bytes(self.bytes()))
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        Ok(u64::from_le_bytes(self.bytes()))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), !> {
        self.fill(bytes);
        Ok(())
    }
}

fn fill_from_system(bytes: &mut [u8]) {
    SysRng
        .try_fill_bytes(bytes)
        .unwrap_or_else(|error| panic!("the operating system's random number generator failed: {error}"));
}

#[cfg(test)]
mod tests {
    use rand::RngExt;

    use super::*;

    #[test]
    fn custom_source_supplies_all_random_values() {
        let mut next = 0;
        let entropy = Entropy::new(move |bytes| {
            for byte in bytes {
                next += 1;
                *byte = next;
            }
        });
        entropy.with_rng(|rng| {
            assert_eq!(rng.try_next_u32(), Ok(0x0403_0201));
            assert_eq!(rng.try_next_u64(), Ok(0x0c0b_0a09_0807_0605));
            let mut bytes = [0; 3];
            rng.fill(&mut bytes);
            assert_eq!(bytes, [13, 14, 15]);
        });
        let entropy = Entropy::new(|bytes| bytes.fill(0xff));
        assert!(entropy.with_rng(|rng| rng.random_range(0..=9_u8)) == 9);
    }

    #[test]
    fn system_source_returns_different_bytes_each_time() {
        let entropy = Entropy::system().unwrap();
        let draw = || entropy.with_rng(|rng| rng.bytes::<16>());
        assert_ne!(draw(), draw());
    }
}

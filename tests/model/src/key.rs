//! The lock's key on one server, and the operations of the Lua scripts on that key.

use crate::state::MAX_CLIENTS;

/// The remaining TTL of each client's lock token, or 0 if the key does not hold that token.
///
/// The key holds either one writer's token or any number of readers' tokens. As in the `_SHARED` scripts,
/// each reader has its own expiry, and the key exists until its last reader expires or is released.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key([u8; MAX_CLIENTS]);

impl Key {
    pub fn exists(self) -> bool {
        self != Self::default()
    }

    pub fn holds(self, client: usize) -> bool {
        self.0[client] > 0
    }

    /// Stores the client's token unless the key holds the token of a client in `conflicts`, and returns
    /// whether the server grants the request. A repeated request does not extend the token.
    pub fn acquire(&mut self, client: usize, ttl: u8, mut conflicts: impl Iterator<Item = usize>) -> bool {
        if !self.holds(client) && !conflicts.any(|other| self.holds(other)) {
            self.0[client] = ttl;
        }
        self.holds(client)
    }

    /// Makes the client's token last for at least `ttl`, and returns whether the key holds that token.
    pub fn extend(&mut self, client: usize, ttl: u8) -> bool {
        self.replace(client, client, ttl)
    }

    /// Replaces the token of `old` with the token of `new`, and returns whether the key held either token.
    pub fn replace(&mut self, old: usize, new: usize, ttl: u8) -> bool {
        let left = self.0[old].max(self.0[new]);
        if left > 0 {
            self.0[old] = 0;
            self.0[new] = left.max(ttl);
        }
        left > 0
    }

    pub fn release(&mut self, client: usize) {
        self.0[client] = 0;
    }

    pub fn tick(&mut self) {
        self.0 = self.0.map(|left| left.saturating_sub(1));
    }
}

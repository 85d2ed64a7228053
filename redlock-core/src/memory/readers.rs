//! Shared (read-write) locks on the in-memory server.
//!
//! The server records each reader's lock token and expiry time separately from the key. The key itself holds
//! `SHARED_MARKER` until its last reader expires, so writers see it as held. A waiting writer can place a
//! hold-back on the key, which blocks new readers to give the writer priority.

use std::time::{Duration, Instant};

use super::{
    command::{Outcome, Verb},
    keys::Key,
    state::ServerState,
};
use crate::{
    backend::inspect::HolderPrefix,
    resources::Resources,
    token::{SHARED_MARKER, Token},
};

/// An operation that a reader of a shared lock can request. Each `Duration` is the requested TTL.
#[derive(Clone, Copy)]
pub(super) enum ReaderOp<'a> {
    Acquire(Duration),
    Extend(Duration),
    Shorten(Duration),
    /// Transfers a reader's hold from the old lock token, which is given here, to the request's token.
    Replace(Duration, &'a Token),
    Release,
}

impl Verb {
    /// Returns the reader's lock token and the equivalent operation on a shared lock, or `None` if this verb
    /// has no separate form for readers.
    pub(super) fn as_reader_op(&self) -> Option<(&Token, ReaderOp<'_>)> {
        match self {
            Self::Acquire(ttl, token, None) => Some((token, ReaderOp::Acquire(*ttl))),
            Self::Extend(ttl, token) => Some((token, ReaderOp::Extend(*ttl))),
            Self::Shorten(ttl, token) => Some((token, ReaderOp::Shorten(*ttl))),
            Self::Replace(ttl, old, new) => Some((new, ReaderOp::Replace(*ttl, old))),
            Self::Release(token) => Some((token, ReaderOp::Release)),
            _ => None,
        }
    }
}

impl ServerState {
    /// Applies `op` to all of the keys for the reader that `token` identifies.
    ///
    /// An acquire, extend or replace changes either all of the keys or none. A shorten or release changes the
    /// keys that the reader holds, and returns `Outcome::Yes` only if the reader held them all.
    ///
    /// `again` means that the reader is restoring keys that this server has lost. Such a reader is not new,
    /// so a waiting writer's hold-back does not block it.
    pub(super) fn execute_reader_op(
        &mut self,
        resources: &Resources,
        token: &Token,
        op: ReaderOp<'_>,
        again: bool,
        now: Instant,
    ) -> Outcome {
        let mut held_all = true;
        // Check every key before changing any, so that a refused request has no effect.
        for name in resources.iter() {
            let is_free_or_shared = self.prune_readers(name, now);
            let is_reader = self.reader_expiry(name, token).is_some();
            held_all &= is_reader;
            let is_held_back = || !again && self.held_back.get(name, now).is_some();
            if let ReaderOp::Acquire(_) = op
                && !is_reader
                && (!is_free_or_shared || is_held_back())
            {
                let value = self.keys.get(name, now).map_or(SHARED_MARKER, |key| key.value());
                return Outcome::HeldBy(HolderPrefix::of(value.as_bytes()));
            }
            let is_allowed = match op {
                ReaderOp::Acquire(_) => true,
                ReaderOp::Extend(_) => is_reader,
                ReaderOp::Replace(_, old) => is_reader || self.reader_expiry(name, old).is_some(),
                ReaderOp::Shorten(_) | ReaderOp::Release => true,
            };
            if !is_allowed {
                return Outcome::No;
            }
        }
        // Update the reader's expiry time on each key, and make the key expire with its last reader.
        for name in resources.iter() {
            let until = self.reader_expiry(name, token);
            let until = match op {
                ReaderOp::Acquire(ttl) => until.or(Some(now + ttl)),
                ReaderOp::Extend(ttl) => until.max(Some(now + ttl)),
                ReaderOp::Replace(ttl, old) => until.max(self.reader_expiry(name, old)).max(Some(now + ttl)),
                ReaderOp::Shorten(ttl) => until.min(Some(now + ttl)),
                ReaderOp::Release => None,
            };
            let readers = self.readers.entry(name.to_owned()).or_default();
            readers.remove(token.as_str());
            if let ReaderOp::Replace(_, old) = op {
                readers.remove(old.as_str());
            }
            readers.extend(until.map(|until| (token.as_str().to_owned(), until)));
            match readers.values().max() {
                Some(last) => self.keys.put(name, SHARED_MARKER.to_owned(), *last),
                None => {
                    self.readers.remove(name);
                    if self.keys.get(name, now).is_some_and(|key| key.value() == SHARED_MARKER) {
                        self.keys.remove(name);
                    }
                }
            }
        }
        if held_all || !matches!(op, ReaderOp::Shorten(_) | ReaderOp::Release) {
            Outcome::Yes
        } else {
            Outcome::No
        }
    }

    /// Blocks new readers for `ttl` on each key that currently has readers, so that the waiting writer
    /// `owner` gets its turn.
    ///
    /// If several writers wait for a key, the server keeps only the hold-back that expires last. A zero `ttl`
    /// cancels the hold-back, provided that it belongs to `owner`.
    pub(super) fn hold_back(
        &mut self,
        resources: &Resources,
        ttl: Duration,
        owner: Option<&Token>,
        now: Instant,
    ) {
        let owner = owner.map_or("", Token::as_str);
        for name in resources.iter() {
            self.prune_readers(name, now);
            let existing = self.held_back.get(name, now);
            if ttl.is_zero() {
                if existing.is_some_and(|existing| existing.value() == owner) {
                    self.held_back.remove(name);
                }
            } else if self.readers.contains_key(name)
                && existing.is_none_or(|existing| existing.expires() < now + ttl)
            {
                self.held_back.put(name, owner.to_owned(), now + ttl);
            }
        }
    }

    /// Removes a key's expired readers, or all of its readers if the key no longer holds `SHARED_MARKER`.
    ///
    /// Returns `true` if no writer holds the key, which means that the key is either free or shared.
    pub(super) fn prune_readers(&mut self, name: &str, now: Instant) -> bool {
        let value = self.keys.get(name, now).map(Key::value);
        if let Some(readers) = self.readers.get_mut(name) {
            readers.retain(|_, until| *until > now && value.is_some_and(|value| value == SHARED_MARKER));
            if readers.is_empty() {
                self.readers.remove(name);
            }
        }
        value.is_none_or(|value| value == SHARED_MARKER)
    }

    /// Returns when the reader with `token` expires, or `None` if that token is not a reader of the key.
    fn reader_expiry(&self, name: &str, token: &Token) -> Option<Instant> {
        self.readers.get(name)?.get(token.as_str()).copied()
    }
}

//! The readers that share a key of a node in memory.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{
    keys::Key,
    server::{Contents, Outcome},
};
use crate::{
    backend::inspect::HolderPrefix,
    resources::Resources,
    token::{SHARED, Token},
};

/// A request of a reader.
#[derive(Clone, Copy)]
pub(super) enum Reading<'a> {
    Acquire(Duration),
    Extend(Duration),
    Shorten(Duration),
    /// The token that it replaces.
    Replace(Duration, &'a Token),
    Release,
}

/// The readers of each key that has any, by their tokens, and until when each reads. The key itself holds
/// [`SHARED`] until the last of them.
pub(super) type Readers = BTreeMap<String, BTreeMap<String, Instant>>;

impl Contents {
    /// Serves a reader, all or nothing: whether it has, or had, all of the keys. One that comes `again`
    /// does not wait for a writer that waits.
    pub(super) fn read(
        &mut self,
        resources: &Resources,
        token: &Token,
        reading: Reading<'_>,
        again: bool,
        now: Instant,
    ) -> Outcome {
        let mut had_all = true;
        for name in resources.iter() {
            let is_free = self.look(name, now);
            let reads = self.reads(name, token).is_some();
            had_all &= reads;
            let is_waited_for = || !again && self.held_back.get(name, now).is_some();
            if let Reading::Acquire(_) = reading
                && !reads
                && (!is_free || is_waited_for())
            {
                let value = self.keys.get(name, now).map_or(SHARED, |key| key.value());
                return Outcome::HeldBy(HolderPrefix::of(value.as_bytes()));
            }
            let may = match reading {
                Reading::Acquire(_) => true,
                Reading::Extend(_) => reads,
                Reading::Replace(_, old) => reads || self.reads(name, old).is_some(),
                Reading::Shorten(_) | Reading::Release => true,
            };
            if !may {
                return Outcome::No;
            }
        }
        for name in resources.iter() {
            let until = self.reads(name, token);
            let until = match reading {
                Reading::Acquire(ttl) => until.or(Some(now + ttl)),
                Reading::Extend(ttl) => until.max(Some(now + ttl)),
                Reading::Replace(ttl, old) => until.max(self.reads(name, old)).max(Some(now + ttl)),
                Reading::Shorten(ttl) => until.min(Some(now + ttl)),
                Reading::Release => None,
            };
            let readers = self.readers.entry(name.to_owned()).or_default();
            readers.remove(token.as_str());
            if let Reading::Replace(_, old) = reading {
                readers.remove(old.as_str());
            }
            readers.extend(until.map(|until| (token.as_str().to_owned(), until)));
            match readers.values().max() {
                Some(last) => self.keys.put(name, SHARED.to_owned(), *last),
                None => {
                    self.readers.remove(name);
                    if self.keys.get(name, now).is_some_and(|key| key.value() == SHARED) {
                        self.keys.remove(name);
                    }
                }
            }
        }
        if had_all || !matches!(reading, Reading::Shorten(_) | Reading::Release) {
            Outcome::Yes
        } else {
            Outcome::No
        }
    }

    /// Lets new readers wait for the owner, where there are readers now. Of several, the one that waits last
    /// counts.
    pub(super) fn hold_back(
        &mut self,
        resources: &Resources,
        ttl: Duration,
        owner: Option<&Token>,
        now: Instant,
    ) {
        let owner = owner.map_or("", Token::as_str);
        for name in resources.iter() {
            self.look(name, now);
            let known = self.held_back.get(name, now);
            if ttl.is_zero() {
                if known.is_some_and(|known| known.value() == owner) {
                    self.held_back.remove(name);
                }
            } else if self.readers.contains_key(name) && known.is_none_or(|known| known.expires() < now + ttl)
            {
                self.held_back.put(name, owner.to_owned(), now + ttl);
            }
        }
    }

    /// Forgets the readers whose time is over, and all of a key that they have lost. Returns whether the key
    /// is free for a reader.
    pub(super) fn look(&mut self, name: &str, now: Instant) -> bool {
        let value = self.keys.get(name, now).map(Key::value);
        if let Some(readers) = self.readers.get_mut(name) {
            readers.retain(|_, until| *until > now && value.is_some_and(|value| value == SHARED));
            if readers.is_empty() {
                self.readers.remove(name);
            }
        }
        value.is_none_or(|value| value == SHARED)
    }

    fn reads(&self, name: &str, token: &Token) -> Option<Instant> {
        self.readers.get(name)?.get(token.as_str()).copied()
    }
}

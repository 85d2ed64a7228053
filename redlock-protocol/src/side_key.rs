//! Names the extra Redis keys, called side keys, that belong to a resource. They store the resource's fencing
//! counter, its holder's note, the readers of a shared lock, and a waiting writer's hold-back. Each name is
//! derived from the resource's name with a hash tag, so that a Redis Cluster puts both keys in the same slot
//! and one script can access them together.

use std::fmt;

/// The name of an extra Redis key that stores a resource's fencing counter, note or shared-lock state.
///
/// A [note](redlock_core::node::Note) is a text that describes the lock's holder. Format a `SideKey` with
/// `Display` to get the name. The extra keys of the resource `a` are `{a}:fence`, `{a}:note`,
/// `{a}:read-locks` and `{a}:read-waits`. If the resource's name already contains a `}`, only a suffix is
/// added: the counter of `{a}:b` is `{a}:b.fence`. Two resources never share an extra key.
///
/// # Examples
///
/// ```
/// use redlock_protocol::SideKey;
///
/// assert_eq!(SideKey::counter("report").to_string(), "{report}:fence");
/// assert_eq!(SideKey::note("{account:1}:balance").to_string(), "{account:1}:balance.note");
/// ```
///
/// # Redis Cluster
///
/// The braces form a hash tag, which puts the extra key in the same slot as its resource. The slots can
/// differ for a name that contains a `}` but has no valid hash tag, such as `a}b` or `{}a`. For such a name,
/// a Cluster rejects requests that need both keys with `CROSSSLOT`.
///
/// # Name collisions
///
/// Do not lock a resource whose name is an extra key of another resource, such as `{a}:fence`. No client can
/// acquire that lock while the counter or note exists. While a client holds a lock on `{a}:fence`, requests
/// for a fencing token on `a` are rejected. While a client holds a lock on `{a}:note`, notes for `a` are not
/// written. A lock or other data at `{a}:read-waits` is kept, and blocks new readers of `a` if it has an
/// expiry. If you store a sorted set at `{a}:read-locks`, the library clears that set when a second reader
/// of `a` joins.
///
/// If a counter's key holds an integer from 1 to 2^53 - 1, the library treats it as a counter and overwrites
/// it, even if it is your own data.
///
/// # Contents
///
/// The note's key holds the note in plain text and the first digits of the lock token, for as long as the
/// lock exists. The reader set exists while there are several readers, and `read-waits` exists while a writer
/// waits. While readers hold a lock, the lock's own key contains `(shared)` and the last reader's expiry
/// time. Deleting only the reader set, or running `PERSIST` on the lock's key, can admit a writer beside a
/// reader.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct SideKey<'a> {
    resource: &'a str,
    kind: SideKind,
}

/// The kind of data that a side key stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SideKind {
    /// The counter from which fencing tokens are taken.
    Counter,
    /// The text that describes the lock's holder.
    Note,
    /// The sorted set of the readers that hold a shared lock.
    Readers,
    /// The marker with which a waiting writer blocks new readers.
    HoldBack,
}

impl<'a> SideKey<'a> {
    /// Returns the key that stores the resource's counter for fencing tokens.
    #[must_use]
    pub fn counter(resource: &'a str) -> Self {
        Self::new(resource, SideKind::Counter)
    }

    /// Returns the key that stores the [note](redlock_core::node::Note), a text that describes the resource's
    /// holder.
    #[must_use]
    pub fn note(resource: &'a str) -> Self {
        Self::new(resource, SideKind::Note)
    }

    /// Returns the key that lists the readers of a [shared lock](redlock_core::LockRequest::shared) on the
    /// resource.
    #[must_use]
    pub fn readers(resource: &'a str) -> Self {
        Self::new(resource, SideKind::Readers)
    }

    /// Returns the key that makes the server refuse new shared locks on the resource. A writer that waits for
    /// an exclusive lock sets this key to get priority over new readers.
    #[must_use]
    pub fn waits(resource: &'a str) -> Self {
        Self::new(resource, SideKind::HoldBack)
    }

    pub(crate) fn new(resource: &'a str, kind: SideKind) -> Self {
        Self { resource, kind }
    }

    /// Returns three strings that form the key's name when they are concatenated.
    ///
    /// A client library can copy them straight into its buffer, which avoids allocating a `String`.
    #[must_use]
    pub fn parts(self) -> [&'a str; 3] {
        // The two forms use different separators, `.` and `:`. Otherwise the resources `a` and `{a}` would
        // have the same side keys.
        let (plain_suffix, tag_closing_suffix) = match self.kind {
            SideKind::Counter => (".fence", "}:fence"),
            SideKind::Note => (".note", "}:note"),
            SideKind::Readers => (".read-locks", "}:read-locks"),
            SideKind::HoldBack => (".read-waits", "}:read-waits"),
        };
        if self.resource.contains('}') {
            ["", self.resource, plain_suffix]
        } else {
            // Wrapping the whole name in braces makes it the hash tag, so the side key gets the same Cluster
            // slot as the resource.
            ["{", self.resource, tag_closing_suffix]
        }
    }
}

impl fmt::Display for SideKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts().into_iter().try_for_each(|part| f.write_str(part))
    }
}

/// Formats the key's name as a quoted string.
impl fmt::Debug for SideKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    /// Returns a key's slot according to the Redis Cluster specification. The slot is the CRC16 (XMODEM) of
    /// the key's hash tag, or of the whole key if it has no hash tag.
    fn slot(key: &str) -> u16 {
        let hashed = key.find('{').and_then(|open| {
            let after_open = &key[open + 1..];
            after_open.find('}').filter(|close| *close > 0).map(|close| &after_open[..close])
        });
        let mut crc = 0_u16;
        for byte in hashed.unwrap_or(key).bytes() {
            crc ^= u16::from(byte) << 8;
            for _ in 0..8 {
                crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
            }
        }
        crc % 16_384
    }

    #[test]
    fn slot_helper_matches_the_redis_cluster_specification() {
        assert_eq!(slot("123456789"), 0x31c3);
        assert_eq!(slot("foo"), 12_182);
        assert_eq!(slot("{foo}.bar"), slot("foo"));
        assert_ne!(slot("bar{}{foo}"), slot("foo"), "only the first opening brace can start a hash tag");
    }

    /// Returns every name of one to six characters that consists of braces, colons and the letter `a`. Braces
    /// and colons are the characters that could be confused with the syntax of a side key.
    fn names() -> impl Iterator<Item = String> {
        let letters = ['{', '}', 'a', ':'];
        (1..=6_u32).flat_map(move |length| {
            (0..4_usize.pow(length)).map(move |code| {
                let letter = |place| letters[code / 4_usize.pow(place) % 4];
                (0..length).map(letter).collect()
            })
        })
    }

    const KINDS: [SideKind; 4] = [SideKind::Counter, SideKind::Note, SideKind::Readers, SideKind::HoldBack];

    /// Names that contain a `}` but have no valid hash tag are a documented exception, so the test skips
    /// them.
    #[test]
    fn auxiliary_keys_are_in_the_same_cluster_slot_as_their_lock_key() {
        let has_tag = |name: &str| {
            name.split_once('{')
                .and_then(|(_, after_open)| after_open.split_once('}'))
                .is_some_and(|(tag, _)| !tag.is_empty())
        };
        let mut exceptions = 0;
        for (name, kind) in names().flat_map(|name| KINDS.map(|kind| (name.clone(), kind))) {
            let key = SideKey::new(&name, kind).to_string();
            if has_tag(&name) || !name.contains('}') {
                assert_eq!(slot(&key), slot(&name), "{name}: {key}");
            } else {
                exceptions += 1;
            }
        }
        assert!(exceptions > 0);
    }

    #[test]
    fn auxiliary_keys_never_collide_with_each_other_or_their_lock_key() {
        let mut keys: HashMap<String, (String, SideKind)> = HashMap::new();
        // Also test resource names that end like a side key, because they are the most likely to collide.
        let suffixes = KINDS.into_iter().flat_map(|kind| {
            let [_, _, tag_closing_suffix] = SideKey::new("a", kind).parts();
            let name = &tag_closing_suffix[2..];
            [":", ".", "}:", "}."].map(|separator| format!("{separator}{name}"))
        });
        let suffixed_names = suffixes.flat_map(|suffix| names().map(move |name| format!("{name}{suffix}")));
        for name in names().chain(suffixed_names) {
            for kind in KINDS {
                let key = SideKey::new(&name, kind).to_string();
                assert_ne!(key, name);
                if let Some(other) = keys.insert(key, (name.clone(), kind)) {
                    assert_eq!(other, (name.clone(), kind), "two different side keys have the same name");
                }
            }
        }
        for (key, name, kind) in [
            ("{a}:fence", "a", SideKind::Counter),
            ("{a}.fence", "{a}", SideKind::Counter),
            ("{a{a}:note", "a{a", SideKind::Note),
            ("{a}.note", "{a}", SideKind::Note),
        ] {
            assert_eq!(keys.get(key), Some(&(name.to_owned(), kind)));
        }
    }
}

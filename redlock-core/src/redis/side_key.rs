//! The keys beside a resource's: of its counter, of its note, and of its readers.

use std::fmt;

/// The name of an extra Redis key that stores a resource's fencing counter, note or shared-lock state.
///
/// A [note](crate::node::Note) is a text that describes the lock's holder. Format a `SideKey` with `Display`
/// to get the name. The extra keys of the resource `a` are `{a}:fence`, `{a}:note`, `{a}:read-locks` and
/// `{a}:read-waits`. If the resource's name already contains a `}`, only a suffix is added: the counter of
/// `{a}:b` is `{a}:b.fence`. Two resources never share an extra key.
///
/// # Examples
///
/// ```
/// use redlock_core::redis::SideKey;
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
/// written.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct SideKey<'a> {
    resource: &'a str,
    kind: SideKind,
}

/// What is stored beside a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum SideKind {
    Counter,
    Note,
    Readers,
    Waits,
}

impl<'a> SideKey<'a> {
    /// Returns the key that stores the resource's counter for fencing tokens.
    #[must_use]
    pub fn counter(resource: &'a str) -> Self {
        Self::new(resource, SideKind::Counter)
    }

    /// Returns the key that stores the [note](crate::node::Note), a text that describes the resource's
    /// holder.
    #[must_use]
    pub fn note(resource: &'a str) -> Self {
        Self::new(resource, SideKind::Note)
    }

    /// Returns the key that lists the readers of a [shared lock](crate::LockRequest::shared) on the resource.
    #[must_use]
    pub fn readers(resource: &'a str) -> Self {
        Self::new(resource, SideKind::Readers)
    }

    /// Returns the key that makes the server refuse new shared locks on the resource. A writer that waits for
    /// an exclusive lock sets this key, so that new readers cannot starve the writer.
    #[must_use]
    pub fn waits(resource: &'a str) -> Self {
        Self::new(resource, SideKind::Waits)
    }

    pub(super) fn new(resource: &'a str, kind: SideKind) -> Self {
        Self { resource, kind }
    }

    /// Returns three strings that form the key's name when they are concatenated.
    ///
    /// A client library can copy them straight into its buffer, which avoids allocating a `String`.
    #[must_use]
    pub fn parts(self) -> [&'a str; 3] {
        // The ends differ, so a key of one form is none of the other.
        let (behind_a_tag, within) = match self.kind {
            SideKind::Counter => (".fence", "}:fence"),
            SideKind::Note => (".note", "}:note"),
            SideKind::Readers => (".read-locks", "}:read-locks"),
            SideKind::Waits => (".read-waits", "}:read-waits"),
        };
        if self.resource.contains('}') {
            ["", self.resource, behind_a_tag]
        } else {
            // The whole name becomes the hash tag.
            ["{", self.resource, within]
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

    /// As the Cluster specification says: the CRC16 (XMODEM) of the hash tag, or else of the whole key.
    fn slot(key: &str) -> u16 {
        let hashed = key.find('{').and_then(|open| {
            let behind = &key[open + 1..];
            behind.find('}').filter(|close| *close > 0).map(|close| &behind[..close])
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
    fn the_slots_of_this_test_are_those_of_the_specification() {
        assert_eq!(slot("123456789"), 0x31c3);
        assert_eq!(slot("foo"), 12_182);
        assert_eq!(slot("{foo}.bar"), slot("foo"));
        assert_ne!(slot("bar{}{foo}"), slot("foo"), "only the first brace matters");
    }

    /// Every name of up to six characters out of those that matter.
    fn names() -> impl Iterator<Item = String> {
        let letters = ['{', '}', 'a', ':'];
        (1..=6_u32).flat_map(move |length| {
            (0..4_usize.pow(length)).map(move |code| {
                let letter = |place| letters[code / 4_usize.pow(place) % 4];
                (0..length).map(letter).collect()
            })
        })
    }

    const KINDS: [SideKind; 4] = [SideKind::Counter, SideKind::Note, SideKind::Readers, SideKind::Waits];

    #[test]
    fn a_side_key_is_in_its_resources_slot_unless_the_name_has_a_brace_and_no_tag() {
        let has_tag = |name: &str| {
            name.split_once('{')
                .and_then(|(_, behind)| behind.split_once('}'))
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
    fn no_two_resources_share_a_side_key_and_none_is_its_own() {
        let mut keys: HashMap<String, (String, SideKind)> = HashMap::new();
        // With what could be taken for the end of a key.
        let ends = KINDS.into_iter().flat_map(|kind| {
            let [_, _, within] = SideKey::new("a", kind).parts();
            let name = &within[2..];
            [":", ".", "}:", "}."].map(|joint| format!("{joint}{name}"))
        });
        let with_ends = ends.flat_map(|end| names().map(move |name| format!("{name}{end}")));
        for name in names().chain(with_ends) {
            for kind in KINDS {
                let key = SideKey::new(&name, kind).to_string();
                assert_ne!(key, name);
                if let Some(other) = keys.insert(key, (name.clone(), kind)) {
                    assert_eq!(other, (name.clone(), kind), "one key");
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

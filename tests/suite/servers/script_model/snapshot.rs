//! Reads all keys of the server, together with the server's clock.

use std::{collections::BTreeMap, fmt};

use redis::Connection;

/// A time on the server's clock, in milliseconds since 1970.
pub(super) type Time = i64;

/// The expiry time of a key that does not expire.
pub(super) const NEVER: Time = Time::MAX / 2;

/// The earliest and the latest time at which something may expire.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expiry {
    pub(super) earliest: Time,
    pub(super) latest: Time,
}

/// All keys at one moment between `start` and `end`.
pub(super) struct Snapshot {
    pub(super) start: Time,
    pub(super) end: Time,
    pub(super) keys: BTreeMap<String, Stored>,
}

#[derive(Debug)]
pub(super) struct Stored {
    /// A string's value, a sorted set's members and scores, or a checksum of any other type.
    pub(super) value: String,
    pub(super) expiry: Expiry,
}

impl Snapshot {
    pub(super) fn take(admin: &mut Connection) -> Self {
        type Clock = (Time, Time);
        let (start, keys, end): (Clock, String, Clock) =
            redis::pipe().cmd("TIME").cmd("EVAL").arg(READ_KEYS).arg(0).cmd("TIME").query(admin).unwrap();
        let [start, end] = [start, end].map(|(seconds, micros)| seconds * 1000 + micros / 1000);
        let keys = keys.lines().map(|line| {
            let [key, value, ttl] = line.split('|').collect::<Vec<_>>().try_into().unwrap();
            let ttl: Time = ttl.parse().unwrap();
            let [earliest, latest] = [start, end].map(|now| if ttl == -1 { NEVER } else { now + ttl });
            (key.to_owned(), Stored { value: value.to_owned(), expiry: Expiry { earliest, latest } })
        });
        Self { start, end, keys: keys.collect() }
    }

    /// Returns the key's contents if the key cannot have expired by `time`.
    pub(super) fn outlasting(&self, key: &str, time: Time) -> Option<&Stored> {
        self.keys.get(key).filter(|stored| time < stored.expiry.earliest)
    }

    /// Returns the key's contents unless the key is missing, or is sure to expire before `time`.
    pub(super) fn lasting_until(&self, key: &str, time: Time) -> Option<&Stored> {
        self.keys.get(key).filter(|stored| time <= stored.expiry.latest)
    }
}

impl fmt::Display for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..={} ms", self.start, self.end)?;
        self.keys.iter().try_for_each(|(key, stored)| write!(f, "\n  {key}: {stored:?}"))
    }
}

/// Returns a line `KEY|VALUE|TTL` for each key. A debug build parses one string much faster than an array.
const READ_KEYS: &str = "
    local keys = {}
    for i, key in ipairs(redis.call('KEYS', '*')) do
      local kind, value = redis.call('TYPE', key).ok
      if kind == 'string' then value = redis.call('GET', key)
      elseif kind == 'zset' then value = table.concat(redis.call('ZRANGE', key, 0, -1, 'WITHSCORES'), ' ')
      else value = kind .. ' ' .. redis.sha1hex(redis.call('DUMP', key)) end
      keys[i] = key .. '|' .. value .. '|' .. redis.call('PTTL', key)
    end
    return table.concat(keys, '\\n')";

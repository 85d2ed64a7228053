//! The Lua scripts that carry out lock requests on a server. The server runs each script atomically. Over a
//! connection that the node opened itself, the node sends a script's text once with `EVAL`, and afterwards
//! only its hash with `EVALSHA`. The comment of each script documents its `KEYS`, its `ARGV` and its reply.
//! "Lock key" means the Redis key of a locked resource, and all TTLs are in milliseconds.
//!
//! The scripts whose names end in `_ONE` are variants for a lock on a single resource. They exist because
//! they save the server CPU time. The comment of each variant states the gain for one lock and its unlock, as
//! measured by `tests/tools/script-cost`.
//!
//! A script that votes for a lock must run a write command, even if it has nothing to change. A read-only
//! replica then replies with an error. Otherwise the replica would vote with the keys that it has copied from
//! its primary, and the primary would in effect have several votes. To acquire, the scripts use a `SET` whose
//! condition is false. To extend, they use `PEXPIRE` with the key's remaining TTL, because a server that is
//! out of memory still allows that command.
//!
//! In a migrating Cluster slot, a script aborts if it uses a key that no longer exists. A script must
//! therefore not remove the last live reader from a set and then use that set.
//!
//! A script changes an additional key, such as a fencing counter or a note, only if the key is missing or
//! holds the expected kind of value, because any other value could be another client's lock. A shared lock's
//! reader set must last at least as long as its lock key. Otherwise a release could overlook the other
//! readers.
//!
//! If a counter's key holds other data, the server does not vote. If the note's key does, the note is
//! skipped. Other data at the `read-waits` key blocks new readers if it has an expiry.
//!
//! If you change a script, make the same change in its `_ONE` variant and in the core's `memory/execute.rs`,
//! and add a check to `conformance` so that the two stay alike. Clients of all releases share servers, so
//! what is stored must stay compatible.
//!
//! # Numbers
//!
//! Redis and Valkey run Lua 5.1, whereas Dragonfly and Garnet run Lua 5.4. Servers also differ in how they
//! turn a Lua number into text: Redis 7.2.0 to 7.2.4 pass 10^8 to a command as `1e+8`, and Lua 5.4 appends
//! `.0` to a floating-point number. The scripts therefore follow two rules, which a test checks:
//!
//! * Convert a string with `tonumber` before comparing it or passing it to `math.max` or `math.min`.
//! * Pass only strings to commands. Use the original argument, or format the number with `%.0f`.
//!
//! # How shared locks are stored
//!
//! While readers hold a resource, its lock key exists, so even a client that does not support shared locks
//! sees the resource as held. The value of the lock key has one of two forms:
//!
//! * `(shared)END,TOKEN` if there is a single reader. `TOKEN` is the reader's lock token.
//! * `(shared)END` once a second reader has joined. The readers' lock tokens are then in the reader set, a
//!   sorted set in a separate key. Each reader's score is the time at which its lock expires.
//!
//! These times are in milliseconds since the first reader created the lock key. `END` is the time at which
//! the lock key expires, which is the latest expiry of any reader. A script therefore needs no clock: it gets
//! the current time by subtracting the lock key's remaining TTL from `END`.
//!
//! The `_SHARED` scripts all use these Lua variables:
//!
//! * `n` is the number of resources, and `readers` is the key of a resource's reader set.
//! * `now` is the current time, and `last` is `END`.
//! * `alone` is the single reader's lock token, or an empty string if the readers are in the reader set.
//! * `ends` is the time at which the calling reader's lock expires. Some scripts set it to 0 if the caller is
//!   not a reader. They must check for 0 explicitly, because `now` can be negative after the server's clock
//!   has jumped back.
//! * `digits` formats a number for a command or a stored value.

use std::sync::OnceLock;

use sha1_smol::Sha1;

/// A Lua script, together with the hash that identifies it in `EVALSHA`.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) text: &'static str,
    hash: OnceLock<String>,
    /// The stamped variants, without and with the report.
    stamped: OnceLock<Box<[Self; 2]>>,
}

impl Script {
    const fn new(text: &'static str) -> Self {
        Self { text, hash: OnceLock::new(), stamped: OnceLock::new() }
    }

    /// Returns a script that runs this script, and also identifies its server.
    ///
    /// * KEYS and ARGV: those of this script. If `reports` is set, one more argument follows. It lists the
    ///   servers that need not report, each as the first 8 digits of its `run_id` between `<` and `>`.
    /// * Reply: an array of this script's reply, the server's `run_id` and its `uptime_in_seconds`. A missing
    ///   field is empty. If `reports` is set, a server that is not listed appends the fields of
    ///   [`SERVER_INFO`]. If the script cannot call `INFO`, the array has this script's reply, and
    ///   [`INFO_REFUSED_PREFIX`] with the reason. An error of this script is returned unchanged.
    pub(crate) fn stamped(&self, reports: bool) -> &Self {
        let wrap = |before, after| {
            Self::new(
                [before, "local reply = (function()\n", self.text, STAMP, after, "return stamp"]
                    .concat()
                    .leak(),
            )
        };
        let variants =
            || Box::new([wrap("", ""), wrap("local fresh = table.remove(ARGV)\n", REPORT_UNLESS_FRESH)]);
        &self.stamped.get_or_init(variants)[usize::from(reports)]
    }

    /// Returns the SHA-1 of the text, in hexadecimal.
    #[inline]
    pub(crate) fn hash(&self) -> &str {
        self.hash.get_or_init(|| Sha1::from(self.text).digest().to_string())
    }
}

/// Acquires an exclusive lock on all of the resources, or on none of them.
///
/// * KEYS: the lock keys.
/// * ARGV: the lock token, the TTL, and optionally [`HELD_BY_PREFIX`].
/// * Reply: 1 if every key now holds the lock token, or 0 if another client holds a key. If ARGV includes the
///   prefix, a refusal is instead that prefix followed by the first 8 bytes of the held key's value.
///
/// `held_key` is the key that blocks the request, and `held` is the start of its value. If readers hold one
/// key and a writer holds another, the script reports the writer.
///
/// The script is idempotent: `NX` skips keys that already hold the lock token, so running the same request
/// twice does not extend the lock.
pub(crate) static ACQUIRE: Script = Script::new(
    "\
local held, held_key
for _, key in ipairs(KEYS) do
  local value = redis.call('GET', key)
  if value and value ~= ARGV[1] and (not held or held == '(shared)') then
    held, held_key = string.sub(value, 1, 8), key
  end
end
if held then
  redis.call('SET', held_key, ARGV[1], 'NX', 'PX', ARGV[2]) -- Fails on a replica.
  return ARGV[3] and ARGV[3] .. held or 0
end
for _, key in ipairs(KEYS) do
  redis.call('SET', key, ARGV[1], 'NX', 'PX', ARGV[2])
end
return 1",
);

/// The variant of [`ACQUIRE`] for a single resource, with the same KEYS, ARGV and reply. The general script
/// costs 12% more CPU time.
///
/// `prefix` is the optional [`HELD_BY_PREFIX`], and `holder` is the lock key's current value.
pub(crate) static ACQUIRE_ONE: Script = Script::new(
    "\
local key, token, ttl, prefix = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
if redis.call('SET', key, token, 'NX', 'PX', ttl) then return 1 end
local holder = redis.call('GET', key)
if holder == token then return 1 end
return prefix and prefix .. string.sub(holder, 1, 8) or 0",
);

/// Extends an exclusive lock, so that its keys live for at least the TTL.
///
/// * KEYS: the lock keys.
/// * ARGV: the lock token and the TTL.
/// * Reply: 1 if every key holds the lock token. Otherwise the script changes nothing and replies 0.
///
/// A key whose remaining TTL is already longer keeps its expiry, because a delayed request must not undo a
/// newer extension.
pub(crate) static EXTEND: Script = Script::new(
    "\
for _, key in ipairs(KEYS) do
  if redis.call('GET', key) ~= ARGV[1] then return 0 end
end
for _, key in ipairs(KEYS) do
  local left = redis.call('PTTL', key)
  redis.call('PEXPIRE', key, left > tonumber(ARGV[2]) and string.format('%.0f', left) or ARGV[2])
end
return 1",
);

/// The variant of [`EXTEND`] for a single resource, with the same KEYS, ARGV and reply. The general script
/// costs 5% more CPU time.
pub(crate) static EXTEND_ONE: Script = Script::new(
    "\
local key, token, ttl = KEYS[1], ARGV[1], ARGV[2]
if redis.call('GET', key) ~= token then return 0 end
local left = redis.call('PTTL', key)
return redis.call('PEXPIRE', key, left > tonumber(ttl) and string.format('%.0f', left) or ttl)",
);

/// Shortens an exclusive lock, so that each key that holds the lock token expires within the TTL.
///
/// * KEYS: the lock keys.
/// * ARGV: the lock token and the TTL.
/// * Reply: 1 if every key holds the lock token, and 0 otherwise.
pub(crate) static SHORTEN: Script = Script::new(
    "\
local reply = 1
for _, key in ipairs(KEYS) do
  if redis.call('GET', key) ~= ARGV[1] then reply = 0
  elseif redis.call('PTTL', key) > tonumber(ARGV[2]) then redis.call('PEXPIRE', key, ARGV[2]) end
end
return reply",
);

/// Releases an exclusive lock by deleting each key that holds the lock token.
///
/// * KEYS: the lock keys.
/// * ARGV: the lock token.
/// * Reply: 1 if every key held the lock token, and 0 otherwise. If reading a key fails, for example because
///   the key is not a string, the reply is that error.
///
/// One bad key must not prevent the release of the others. The script therefore reads with `pcall`, which
/// returns an error as a table, and replies only after it has visited every key.
pub(crate) static RELEASE: Script = Script::new(
    "\
local reply = 1
for _, key in ipairs(KEYS) do
  local value = redis.pcall('GET', key)
  if type(value) == 'table' then reply = value
  elseif value == ARGV[1] then redis.call('DEL', key)
  elseif reply == 1 then reply = 0 end
end
return reply",
);

/// The variant of [`RELEASE`] for a single resource, with the same KEYS, ARGV and reply. The general script
/// costs 6% more CPU time.
pub(crate) static RELEASE_ONE: Script = Script::new(
    "\
if redis.call('GET', KEYS[1]) == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
return 0",
);

/// Transfers an exclusive lock to a new lock token, and makes its keys live for at least the TTL.
///
/// * KEYS: the lock keys.
/// * ARGV: the new lock token, the TTL, and the old lock token.
/// * Reply: 1 if every key held the old or the new lock token. Otherwise the script changes nothing and
///   replies 0.
///
/// Accepting keys that already hold the new lock token makes it safe to repeat the request.
pub(crate) static REPLACE: Script = Script::new(
    "\
for _, key in ipairs(KEYS) do
  local value = redis.call('GET', key)
  if value ~= ARGV[1] and value ~= ARGV[3] then return 0 end
end
for _, key in ipairs(KEYS) do
  redis.call('SET', key, ARGV[1], 'KEEPTTL')
  if redis.call('PTTL', key) < tonumber(ARGV[2]) then redis.call('PEXPIRE', key, ARGV[2]) end
end
return 1",
);

/// Acquires an exclusive lock, and advances the counters from which its fencing token is taken.
///
/// * KEYS: the lock keys, followed by their fencing counters.
/// * ARGV: the lock token, the TTL, the proposed counter value, the counters' TTL, and optionally
///   [`HELD_BY_PREFIX`]. The counters never expire if their TTL is 0 or omitted.
/// * Reply: the highest counter if every lock key now holds the lock token. A refusal has the same form as in
///   [`ACQUIRE`]. The reply is a `FENCE` error if a key appears twice in KEYS, or if a counter is invalid or
///   cannot be increased any further.
///
/// The script checks everything before it changes a key. It then sets all counters to the same new value: the
/// proposal, capped at one second ahead of the server's wall clock in microseconds, but always higher than
/// every old counter. A repeated request, which finds the lock token in every lock key, leaves the counters
/// unchanged. If all counters have disappeared in the meantime, the script creates them again, because every
/// grant must come with a counter.
///
/// Counters never exceed `2^53 - 1`, so that Lua's floating-point numbers represent them exactly. The format
/// `%.0f` prints all of their digits.
///
/// The Lua variables are:
///
/// * `n` is the number of resources, and `seen` is the set of keys read so far.
/// * `highest` is the highest stored counter, or 0 if no counter exists. `highest_key` is its key.
/// * `free` is true if at least one lock key does not exist.
/// * `held` is the start of the value of a lock key that another client holds.
/// * `lives` is the counters' TTL, and is false or nil if they never expire.
pub(crate) static ACQUIRE_FENCED: Script = Script::new(
    "\
local n, highest, highest_key, free, seen, held = #KEYS / 2, 0, KEYS[#KEYS], false, {}, nil
local lives = ARGV[4] ~= '0' and ARGV[4]
for i, key in ipairs(KEYS) do
  local value = redis.call('GET', key)
  if seen[key] then
    return redis.error_reply('FENCE ' .. key .. ' is both a lock name and the fencing counter of another name in this call; use a different name')
  end
  seen[key] = true
  if not value then free = free or i <= n
  elseif i <= n then
    if value ~= ARGV[1] and (not held or held == '(shared)') then held = string.sub(value, 1, 8) end
  elseif held then break
  elseif not string.match(value, '^[1-9]%d*$') or #value > 16 or tonumber(value) > 9007199254740991 then
    return redis.error_reply('FENCE ' .. key .. ' holds data that is not a fencing counter; use a different name or, in a Rust program, a `key_prefix`')
  elseif tonumber(value) > highest then highest, highest_key = tonumber(value), key end
end
if held or not free and highest > 0 then
  redis.call('SET', KEYS[1], ARGV[1], redis.call('GET', KEYS[1]) and 'NX' or 'XX', 'PX', ARGV[2]) -- Fails on a replica.
  return held and (ARGV[5] and ARGV[5] .. held or 0) or highest
end
local now = redis.call('TIME')
local counter = math.max(highest + 1, math.min(tonumber(ARGV[3]), now[1] * 1000000 + now[2] + 1000000))
if counter > 9007199254740991 then
  return redis.error_reply('FENCE the counter ' .. highest_key .. ' has reached its maximum of 2^53 - 1; use a different name')
end
local digits = string.format('%.0f', counter)
for i = n + 1, 2 * n do
  if lives then redis.call('SET', KEYS[i], digits, 'PX', lives) else redis.call('SET', KEYS[i], digits) end
end
for i = 1, n do redis.call('SET', KEYS[i], ARGV[1], 'NX', 'PX', ARGV[2]) end
return counter",
);

/// The variant of [`ACQUIRE_FENCED`] for a single resource, with the same KEYS, ARGV and reply. The general
/// script costs 9% more CPU time.
///
/// `holder` is the lock key's current value, `stored` is the counter's current value as a string, and
/// `prefix` is the optional [`HELD_BY_PREFIX`].
pub(crate) static ACQUIRE_FENCED_ONE: Script = Script::new(
    "\
local key, counter_key = KEYS[1], KEYS[2]
local token, ttl, proposal, counter_ttl, prefix = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local holder, stored = redis.call('GET', key), redis.call('GET', counter_key)
if holder then
  redis.call('SET', key, token, 'NX', 'PX', ttl) -- Fails on a replica.
  if holder ~= token then return prefix and prefix .. string.sub(holder, 1, 8) or 0 end
end
local counter = 0
if stored then
  counter = tonumber(stored)
  if not string.match(stored, '^[1-9]%d*$') or #stored > 16 or counter > 9007199254740991 then
    return redis.error_reply('FENCE ' .. counter_key .. ' holds data that is not a fencing counter; use a different name or, in a Rust program, a `key_prefix`')
  end
  if holder then return counter end
end
local now = redis.call('TIME')
counter = math.max(counter + 1, math.min(tonumber(proposal), now[1] * 1000000 + now[2] + 1000000))
if counter > 9007199254740991 then
  return redis.error_reply('FENCE the counter ' .. counter_key .. ' has reached its maximum of 2^53 - 1; use a different name')
end
local digits = string.format('%.0f', counter)
if counter_ttl and counter_ttl ~= '0' then redis.call('SET', counter_key, digits, 'PX', counter_ttl)
else redis.call('SET', counter_key, digits) end
redis.call('SET', key, token, 'NX', 'PX', ttl)
return counter",
);

/// Raises the fencing counters of a held lock to at least a given fencing token, and optionally extends the
/// lock.
///
/// * KEYS: the lock keys, followed by their fencing counters.
/// * ARGV: the lock token, the fencing token, the lock's TTL, and the counters' TTL. A lock TTL of 0 leaves
///   the lock's expiry unchanged. The counters never expire if their TTL is omitted.
/// * Reply: the highest counter afterwards, or 0 if a lock key does not hold the lock token. The reply is a
///   `FENCE` error if a counter is invalid or the fencing token exceeds `2^53 - 1`.
///
/// The script renews a counter's TTL even if the counter is already high enough. Otherwise the counter could
/// expire under a lock that is extended repeatedly. The renewal uses `PEXPIRE`, because a server that is out
/// of memory allows that command but rejects `SET`.
///
/// `n` is the number of resources, `fence` is the fencing token, and `counters` holds the old counter values.
/// `lives` is a key's TTL, for which `PTTL` returns -2 if the key is missing and -1 if it never expires.
pub(crate) static RAISE: Script = Script::new(
    "\
local n, fence, ttl, counters = #KEYS / 2, tonumber(ARGV[2]), tonumber(ARGV[3]), {}
for i = 1, n do
  if redis.call('GET', KEYS[i]) ~= ARGV[1] then return 0 end
end
local highest = fence
for i = n + 1, 2 * n do
  local value = redis.call('GET', KEYS[i]) or '1'
  if not string.match(value, '^[1-9]%d*$') or #value > 16 or tonumber(value) > 9007199254740991 then
    return redis.error_reply('FENCE ' .. KEYS[i] .. ' holds data that is not a fencing counter; use a different name or, in a Rust program, a `key_prefix`')
  end
  counters[i] = tonumber(value)
  highest = math.max(highest, counters[i])
end
if fence > 9007199254740991 then return redis.error_reply('FENCE the fencing token exceeds 2^53 - 1') end
for i = n + 1, 2 * n do
  local key, lives = KEYS[i], redis.call('PTTL', KEYS[i])
  if counters[i] >= fence and lives ~= -2 and (ARGV[4] or lives == -1) then
    if ARGV[4] then redis.call('PEXPIRE', key, ARGV[4]) end
  else
    local digits = string.format('%.0f', math.max(fence, counters[i]))
    if ARGV[4] then redis.call('SET', key, digits, 'PX', ARGV[4]) else redis.call('SET', key, digits) end
  end
end
for i = 1, n do
  local lives = math.max(redis.call('PTTL', KEYS[i]), ttl)
  if lives > 0 then redis.call('PEXPIRE', KEYS[i], string.format('%.0f', lives)) end
end
return highest",
);

/// The variant of [`RAISE`] for a single resource, with the same KEYS, ARGV and reply. The general script
/// costs 4% more CPU time.
///
/// `fence` is the fencing token, and `stored` is the counter's current value as a string.
pub(crate) static RAISE_ONE: Script = Script::new(
    "\
local key, counter_key = KEYS[1], KEYS[2]
local token, fence, ttl, counter_ttl = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4]
if redis.call('GET', key) ~= token then return 0 end
local stored = redis.call('GET', counter_key)
local counter = tonumber(stored or '0')
if stored and (not string.match(stored, '^[1-9]%d*$') or #stored > 16 or counter > 9007199254740991) then
  return redis.error_reply('FENCE ' .. counter_key .. ' holds data that is not a fencing counter; use a different name or, in a Rust program, a `key_prefix`')
end
if fence > 9007199254740991 then return redis.error_reply('FENCE the fencing token exceeds 2^53 - 1') end
if counter >= fence and (counter_ttl or redis.call('PTTL', counter_key) == -1) then
  if counter_ttl then redis.call('PEXPIRE', counter_key, counter_ttl) end
else
  counter = math.max(fence, counter)
  local digits = string.format('%.0f', counter)
  if counter_ttl then redis.call('SET', counter_key, digits, 'PX', counter_ttl)
  else redis.call('SET', counter_key, digits) end
end
ttl = math.max(redis.call('PTTL', key), ttl)
if ttl > 0 then redis.call('PEXPIRE', key, string.format('%.0f', ttl)) end
return counter",
);

/// Acquires a shared lock, by adding the caller as a reader of all of the resources, or of none of them.
///
/// * KEYS: the lock keys, followed by their reader sets, followed by their [`HOLD_BACK`] keys.
/// * ARGV: the lock token, the TTL, and optionally either [`HELD_BY_PREFIX`] or [`RESTORE_FLAG`].
/// * Reply: 1 if the caller is now a reader of every resource. A refusal has the same form as in [`ACQUIRE`].
///
/// The script refuses the request if a writer holds a resource. It also refuses a new reader while a waiting
/// writer has set the hold-back key, and then reports `(shared)` as the holder. A reader that restores lost
/// keys is not a new reader, so the hold-back does not apply to it.
///
/// A resource's second reader creates the reader set. If the set's key is one of the request's lock keys, or
/// holds anything but a sorted set, the script changes nothing and replies with a `WRONGTYPE` error.
///
/// The first `if` is a fast path for the most common case, the first reader of a single resource. It has the
/// same effect as the general code below it.
///
/// The module documentation describes the stored values and the common Lua variables. In addition, `again` is
/// true if the reader restores its keys, `to_join` holds the state of each resource that the caller does not
/// hold yet, and `new_sets` holds the keys of the reader sets that the script has to create.
pub(crate) static ACQUIRE_SHARED: Script = Script::new(
    "\
if #KEYS == 3 and not redis.call('GET', KEYS[1]) and redis.call('PTTL', KEYS[3]) <= 0 then
  redis.call('SET', KEYS[1], '(shared)' .. ARGV[2] .. ',' .. ARGV[1], 'PX', ARGV[2])
  return 1
end
redis.call('SET', KEYS[1], ARGV[1], redis.call('GET', KEYS[1]) and 'NX' or 'XX', 'PX', ARGV[2]) -- Fails on a replica.
local function digits(number) return string.format('%.0f', number) end
local n, token, ttl, to_join, new_sets = #KEYS / 3, ARGV[1], tonumber(ARGV[2]), {}, {}
local again = ARGV[3] == 'again'
local prefix = not again and ARGV[3]
for i = 1, n do
  local value, now, last, alone, ends = redis.call('GET', KEYS[i]), 0, 0
  if value then
    last, alone = string.match(value, '^%(shared%)(%d+),?(%x*)$')
    if not last then return prefix and prefix .. string.sub(value, 1, 8) or 0 end
    last = tonumber(last)
    now = last - redis.call('PTTL', KEYS[i])
    if alone == '' then ends = redis.call('ZSCORE', KEYS[n + i], token) elseif alone == token then ends = last end
  end
  if not ends or now >= tonumber(ends) then
    if not again and redis.call('PTTL', KEYS[2 * n + i]) > 0 then return prefix and prefix .. '(shared)' or 0 end
    to_join[i] = {now, last, alone}
    if alone and alone ~= '' then new_sets[KEYS[n + i]] = true end
  end
end
for i = 1, n do
  if new_sets[KEYS[i]] then
    return redis.error_reply('WRONGTYPE ' .. KEYS[i] .. ' is both a lock name and the reader set of another name in this call; use a different name')
  end
  if new_sets[KEYS[n + i]] then redis.call('ZSCORE', KEYS[n + i], token) end -- Fails if the key has another type.
end
for i, found in pairs(to_join) do
  local key, readers, now, last, alone = KEYS[i], KEYS[n + i], found[1], found[2], found[3]
  local ends = now + ttl
  if not alone then redis.call('SET', key, '(shared)' .. digits(ends) .. ',' .. token, 'PX', ARGV[2])
  else
    if alone == '' then redis.call('ZREMRANGEBYSCORE', readers, '0', digits(now))
    else
      redis.call('ZREMRANGEBYRANK', readers, '0', '-1')
      redis.call('ZADD', readers, digits(last), alone)
    end
    redis.call('ZADD', readers, digits(ends), token)
    last = math.max(last, ends)
    redis.call('SET', key, '(shared)' .. digits(last), 'PX', digits(last - now))
    redis.call('PEXPIRE', readers, digits(last - now))
  end
end
return 1",
);

/// Extends a reader's shared lock to at least the TTL, and optionally transfers it to a new lock token.
///
/// * KEYS: the lock keys, followed by their reader sets.
/// * ARGV: the lock token and the TTL. For a transfer, that lock token is the new one, and the old lock token
///   is the third argument.
/// * Reply: 1 if the caller is still a reader of every resource. Otherwise the script changes nothing and
///   replies 0.
///
/// The first write is a `PEXPIRE` with the lock key's remaining TTL. A server that is out of memory accepts
/// that command, and once a script has written, the server accepts its other writes too. Before Redis 7.2,
/// time passes inside a script, so that write can postpone the key's expiry. The script therefore always
/// renews the reader set afterwards, because the set must not expire before the key.
///
/// The module documentation describes the stored values and the common Lua variables. In addition,
/// `to_extend` holds each resource's state and the reader's new expiry time.
pub(crate) static EXTEND_SHARED: Script = Script::new(
    "\
local function digits(number) return string.format('%.0f', number) end
local n, token, old_token, to_extend = #KEYS / 2, ARGV[1], ARGV[3], {}
for i = 1, n do
  local readers = KEYS[n + i]
  local last, alone = string.match(redis.call('GET', KEYS[i]) or '', '^%(shared%)(%d+),?(%x*)$')
  if not last then return 0 end
  last = tonumber(last)
  local now, ends = last - redis.call('PTTL', KEYS[i]), 0
  if alone == '' then
    ends = tonumber(redis.call('ZSCORE', readers, token) or 0)
    if old_token then ends = math.max(ends, tonumber(redis.call('ZSCORE', readers, old_token) or 0)) end
  elseif alone == token or alone == old_token then ends = last end
  if ends == 0 or now >= ends then return 0 end
  to_extend[i] = {now, last, alone, math.max(ends, now + ARGV[2])}
end
for i, found in ipairs(to_extend) do
  local key, readers, now, last, alone, ends = KEYS[i], KEYS[n + i], found[1], found[2], found[3], found[4]
  redis.call('PEXPIRE', key, digits(last - now))
  if alone ~= '' then redis.call('SET', key, '(shared)' .. digits(ends) .. ',' .. token, 'PX', digits(ends - now))
  else
    redis.call('ZADD', readers, digits(ends), token)
    if old_token and old_token ~= token then redis.call('ZREM', readers, old_token) end
    if ends > last then redis.call('SET', key, '(shared)' .. digits(ends), 'PX', digits(ends - now)) end
    redis.call('PEXPIRE', readers, digits(math.max(ends, last) - now))
  end
end
return 1",
);

/// Shortens a reader's shared lock, so that it expires within the TTL. The lock key then expires together
/// with whichever reader has the latest expiry.
///
/// * KEYS: the lock keys, followed by their reader sets.
/// * ARGV: the lock token and the TTL.
/// * Reply: 1 if the caller is still a reader of every resource, and 0 otherwise.
///
/// The module documentation describes the stored values and the Lua variables.
pub(crate) static SHORTEN_SHARED: Script = Script::new(
    "\
local function digits(number) return string.format('%.0f', number) end
local n, token, reply = #KEYS / 2, ARGV[1], 1
for i = 1, n do
  local key, readers = KEYS[i], KEYS[n + i]
  local last, alone = string.match(redis.call('GET', key) or '', '^%(shared%)(%d+),?(%x*)$')
  local ends = tonumber(alone == token and last or alone == '' and redis.call('ZSCORE', readers, token) or 0)
  local now = last and last - redis.call('PTTL', key) or 0
  if ends == 0 or now >= ends then reply = 0
  elseif now + ARGV[2] < ends then
    ends = now + ARGV[2]
    redis.call('PEXPIRE', key, digits(last - now)) -- After this first write, a server that is out of memory allows the others.
    if alone == token then redis.call('SET', key, '(shared)' .. digits(ends) .. ',' .. token, 'PX', ARGV[2])
    else
      redis.call('ZADD', readers, digits(ends), token)
      last = tonumber(redis.call('ZREVRANGE', readers, '0', '0', 'WITHSCORES')[2])
      redis.call('SET', key, '(shared)' .. digits(last), 'PX', digits(last - now))
      redis.call('PEXPIRE', readers, digits(last - now))
    end
  end
end
return reply",
);

/// Releases a reader's shared lock, without affecting other readers or a writer.
///
/// * KEYS: the lock keys, followed by their reader sets.
/// * ARGV: the lock token.
/// * Reply: 1 if the caller was still a reader of every resource, and 0 otherwise.
///
/// If the caller had the latest expiry, the script shortens the lock key's TTL to `new_last`, the latest
/// expiry of the remaining readers. If no unexpired reader remains, the script deletes the lock key and the
/// reader set.
///
/// The first `if` is a fast path for the most common case, the only reader of a single resource. It has the
/// same effect as the general code below it. The module documentation describes the stored values and the
/// other Lua variables.
pub(crate) static RELEASE_SHARED: Script = Script::new(
    "\
if #KEYS == 2 and string.match(tostring(redis.pcall('GET', KEYS[1])), '^%(shared%)%d+,(.*)') == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
local function digits(number) return string.format('%.0f', number) end
local n, token, reply = #KEYS / 2, ARGV[1], 1
for i = 1, n do
  local key, readers = KEYS[i], KEYS[n + i]
  local value = redis.pcall('GET', key)
  local last, alone = string.match(type(value) == 'string' and value or '', '^%(shared%)(%d+),?(%x*)$')
  local ends = alone == '' and redis.call('ZSCORE', readers, token)
  if alone == token then redis.call('DEL', key)
  elseif not ends then reply = 0
  else
    local now = last - redis.call('PTTL', key)
    if now >= tonumber(ends) then reply = 0 end
    if tonumber(ends) ~= tonumber(last) then redis.call('ZREM', readers, token)
    else
      local new_last = tonumber(redis.call('ZREVRANGE', readers, '1', '1', 'WITHSCORES')[2] or 0)
      if now >= new_last then redis.call('DEL', key, readers)
      else
        redis.call('ZREM', readers, token)
        redis.call('SET', key, '(shared)' .. digits(new_last), 'PX', digits(new_last - now))
        redis.call('PEXPIRE', readers, digits(new_last - now))
      end
    end
  end
end
return reply",
);

/// Starts or cancels a hold-back, which blocks new readers to give a waiting writer priority.
///
/// * KEYS: the lock keys, followed by their hold-back keys. New readers are refused until such a key expires.
/// * ARGV: the duration of the hold-back in milliseconds, or 0 to cancel it, and the waiting writer's token.
///   The token is empty for an anonymous writer.
/// * Reply: always 1.
///
/// The script starts a hold-back only on resources that currently have readers. If several writers wait, the
/// hold-back that ends latest wins. A writer can cancel only a hold-back that stores its own token.
///
/// `sign` is the hold-back key, which stores `(waiting)` followed by the writer's token. The script never
/// changes a value of any other form, because that value could be another client's lock. A stored
/// hold-back can also lack that mark, so [`ACQUIRE_SHARED`] treats any value with an expiry as a hold-back.
pub(crate) static HOLD_BACK: Script = Script::new(
    "\
local n, mark = #KEYS / 2, '(waiting)'
for i = 1, n do
  local sign = KEYS[n + i]
  local value = redis.pcall('GET', sign)
  if ARGV[1] == '0' then
    if value == mark .. ARGV[2] then redis.call('DEL', sign) end
  elseif not value or type(value) == 'string' and string.sub(value, 1, #mark) == mark then
    local has_readers = string.sub(redis.call('GET', KEYS[i]) or '', 1, 8) == '(shared)'
    if has_readers and redis.call('PTTL', sign) < tonumber(ARGV[1]) then
      redis.call('SET', sign, mark .. ARGV[2], 'PX', ARGV[1])
    end
  end
end
return 1",
);

/// The optional argument that asks an acquire script to identify the holder when it refuses a request. The
/// script then replies with this prefix, followed by the first 8 bytes of the held key's value.
pub(crate) const HELD_BY_PREFIX: &str = "held by ";
/// The optional argument that tells [`ACQUIRE_SHARED`] that an existing reader is restoring its lost keys.
pub(crate) const RESTORE_FLAG: &str = "again";

/// Reads the holder and the remaining TTL of each lock key, without changing anything.
///
/// * KEYS: the lock keys.
/// * ARGV: the number of bytes to return from the start of each value.
/// * Reply: an array with one entry for each key. An entry is an array of the start of the value (nil if the
///   key does not exist) and the result of `PTTL`.
pub(crate) static INSPECT: Script = Script::new(
    "\
local reply = {}
for i, key in ipairs(KEYS) do
  local value = redis.call('GET', key)
  reply[i] = {value and string.sub(value, 1, ARGV[1]), redis.call('PTTL', key)}
end
return reply",
);

/// Reads the holder, the remaining TTL and the note of each lock key, without changing anything.
///
/// * KEYS: the lock keys, followed by the keys of their notes.
/// * ARGV: the number of bytes to return from each lock key's value, and the number to return from each note.
/// * Reply: the same array as from [`INSPECT`], with the note or nil as a third element in each entry.
///
/// Another client may have stored a value of any type in a note's key. The script reads that key with
/// `pcall`, so that such a value results in nil instead of an error.
pub(crate) static INSPECT_WITH_NOTES: Script = Script::new(
    "\
local n, reply = #KEYS / 2, {}
for i = 1, n do
  local value, note = redis.call('GET', KEYS[i]), redis.pcall('GET', KEYS[n + i])
  note = type(note) == 'string' and string.sub(note, 1, ARGV[2])
  reply[i] = {value and string.sub(value, 1, ARGV[1]), redis.call('PTTL', KEYS[i]), note}
end
return reply",
);

/// Writes or removes the notes of a lock. A note is a text that describes the lock's holder.
///
/// * KEYS: the lock keys, followed by the keys of their notes.
/// * ARGV: the lock token, its first 8 bytes, and the note's text. Without a text, the script removes the
///   notes. For a shared lock, the first two arguments are both `(shared)`, the start of the lock key's
///   value.
/// * Reply: always 1.
///
/// A note is stored as `note PREFIX TEXT`, where `PREFIX` is the second argument. The Lua variable `mark` is
/// the part before `TEXT`. The script never overwrites a value of any other form, because that value could be
/// another client's lock.
///
/// The script writes a note only if the caller holds the lock key, and gives the note the same TTL. It writes
/// no note for a lock key that never expires. To remove a note, the script checks only `mark` and not the
/// lock key, because the lock may already have been released.
pub(crate) static ANNOTATE: Script = Script::new(
    "\
local n, mark = #KEYS / 2, 'note ' .. ARGV[2] .. ' '
for i = 1, n do
  local note = redis.pcall('GET', KEYS[n + i])
  local is_text = type(note) == 'string'
  if not ARGV[3] then
    if is_text and string.sub(note, 1, #mark) == mark then redis.call('DEL', KEYS[n + i]) end
  elseif not note or is_text and (string.match(note, '^note %x%x%x%x%x%x%x%x ') or string.match(note, '^note %(shared%) ')) then
    local value = redis.call('GET', KEYS[i]) or ''
    local is_held = value == ARGV[1] or ARGV[1] == '(shared)' and string.sub(value, 1, 8) == ARGV[1]
    local ttl = is_held and redis.call('PTTL', KEYS[i]) or 0
    if ttl > 0 then redis.call('SET', KEYS[n + i], mark .. ARGV[3], 'PX', string.format('%.0f', ttl)) end
  end
end
return 1",
);

/// The start of every stored note. The first 8 bytes of the holder's lock token, a space and the text follow.
pub(crate) const NOTE_PREFIX: &str = "note ";

/// Expands to the Lua code that stores a server's report in the variable `report`.
///
/// The report has a `field:value` line for each selected field of `INFO`. If the sections `server` and
/// `memory` are not both available, the report starts with [`INFO_REFUSED_PREFIX`] and the reason.
///
/// The Lua function `may` checks a permission without running the command, because the server would count or
/// log a denied command. Its second result says whether the command exists. Redis 6.2 cannot check
/// permissions, so there `may` returns nil. The function `add` appends the fields of one `INFO` section,
/// because Redis 6.2 accepts only one section for each call. It returns the error, if there is one.
macro_rules! read_report {
    () => {
        "\
local report = ''
local function may(...)
  if not redis.acl_check_cmd then return nil end
  local known, may = pcall(redis.acl_check_cmd, ...)
  return known and may, known
end
local function add(section, fields)
  local may_ask, has_info = may('INFO', section)
  if may_ask == false then return has_info and 'NOPERM INFO' or 'ERR unknown command INFO' end
  local info = redis.pcall('INFO', section)
  if type(info) ~= 'string' then return type(info) == 'table' and info.err or 'ERR unknown command INFO' end
  for _, field in ipairs(fields) do
    report = report .. (string.match(info, '\\n' .. field .. ':[^\\r\\n]*') or '')
  end
end
local refusal = add('server', {'run_id', 'uptime_in_seconds', 'redis_version', 'valkey_version', 'server_time_usec',
  'redis_mode', 'server_mode'})
refusal = add('memory', {'maxmemory', 'maxmemory_policy'}) or refusal
add('replication', {'role', 'master_replid2', 'connected_slaves'})
add('persistence', {'aof_enabled', 'aof_base_size', 'aof_last_rewrite_time_sec', 'aof_rewrite_in_progress',
  'aof_rewrite_scheduled', 'rdb_last_load_keys_loaded', 'rdb_last_load_keys_expired', 'backup_in_progress'})
add('stats', {'total_net_repl_input_bytes'})
if refusal then report = 'refused:' .. refusal .. report end
"
    };
}

/// Probes the server for its identity, role, uptime and settings, and for what the Redis user may do.
///
/// * KEYS: the lock keys of the request that the probe accompanies.
/// * ARGV: the key of a note, which is used only to check the user's permissions.
/// * Reply: the string that `read_report!` describes.
///
/// Except on Redis 6.2, the script appends each of these lines if it applies:
///
/// * `set:1` if the user may acquire a lock with `SET`, using `NX`, `GET` and `PX`.
/// * `delifeq:1` or `delex:1` if the user may release a lock with that command.
/// * `evalsha:1` if the user may call `EVALSHA`.
/// * `no_notes:1` if the user may not write notes.
pub(crate) static SERVER_INFO: Script = Script::new(concat!(
    read_report!(),
    "\
if may('SET', KEYS[1], '', 'NX', 'GET', 'PX', 1) then report = report .. '\\nset:1' end
if may('DELIFEQ', KEYS[1], '') then report = report .. '\\ndelifeq:1' end
if may('DELEX', KEYS[1], 'IFEQ', '') then report = report .. '\\ndelex:1' end
if may('EVALSHA', '', 1, KEYS[1]) then report = report .. '\\nevalsha:1' end
if may('SET', ARGV[1], '') == false then report = report .. '\\nno_notes:1' end
return report"
));

/// Does nothing, and replies 1. Its [stamped](Script::stamped) variant asks only for a server's report.
pub(crate) static NOTHING: Script = Script::new("return 1");

/// The code that follows the inner script of a [stamped](Script::stamped) script. It checks the user's
/// permission first, because the server would log a denied command. A plain search is faster than a pattern.
const STAMP: &str = "
end)()
if type(reply) == 'table' and reply.err then return reply end
local checked, may_ask = pcall(redis.acl_check_cmd, 'INFO', 'server')
local info = checked and not may_ask and {err = 'NOPERM INFO'} or redis.pcall('INFO', 'server')
if type(info) ~= 'string' then
  return {reply or false, 'refused:' .. (type(info) == 'table' and info.err or 'ERR unknown command INFO')}
end
local function field(name)
  local _, last = string.find(info, name, 1, true)
  return last and string.match(info, '^[%w-]*', last + 1) or ''
end
local stamp = {reply or false, field('\\nrun_id:'), field('\\nuptime_in_seconds:')}
";

/// The code that adds the server's report to a stamp, unless the request lists the server.
const REPORT_UNLESS_FRESH: &str = concat!(
    "if string.find(fresh, '<' .. string.sub(stamp[2], 1, 8) .. '>', 1, true) then return stamp end\n",
    read_report!(),
    "stamp[4] = report\n"
);

/// The start of the reply from [`SERVER_INFO`] if the server does not let the script call `INFO`.
pub(crate) const INFO_REFUSED_PREFIX: &str = "refused:";

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value is the reply of Redis to `SCRIPT LOAD "return 1"`.
    #[test]
    fn hash_is_the_one_that_the_server_computes() {
        assert_eq!(Script::new("return 1").hash(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
    }
}

//! The scripts. Each runs at one instant, all or nothing.
//!
//! Over a connection that a node makes itself, each is sent whole once, by `EVAL`, and then by its hash.
//!
//! The scripts whose names end in `_ONE` are variants for a lock on a single resource. They exist because they
//! save the server CPU time. Each states its gain for a lock and its unlock, as `tests/script-cost` measures it.
//!
//! A script that votes for a lock must run a write command, even if it has nothing to change. A read-only
//! replica then replies with an error. Otherwise the replica would vote with the keys that it has copied from
//! its primary, and the primary would in effect have several votes. To acquire, the scripts use a `SET` whose
//! condition is false. To extend, they use `PEXPIRE` with the key's remaining TTL, because a server that is
//! out of memory still allows that.

/// A script, and its SHA-1, by which a server knows it once it has run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Script {
    pub(super) text: &'static str,
    pub(super) hash: &'static str,
}

/// KEYS: the resources. ARGV: token, TTL in ms, and [`WHO`], if a refusal shall name the holder.
///
/// `NX` leaves keys alone that already hold the token, so a second execution does not extend them. Readers
/// are named only where nobody else is in the way.
pub(super) const ACQUIRE: Script = Script {
    hash: "3d672420f0bb1f8652bc4ffc356d60cb3821106e",
    text: "\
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
};

/// The variant of [`ACQUIRE`] for a single resource. The general script costs 12% more CPU time.
pub(super) const ACQUIRE_ONE: Script = Script {
    hash: "fc5e1c2286a36a1c4707c509c47c883902d67e46",
    text: "\
local key, token, ttl, prefix = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
if redis.call('SET', key, token, 'NX', 'PX', ttl) then return 1 end
local holder = redis.call('GET', key)
if holder == token then return 1 end
return prefix and prefix .. string.sub(holder, 1, 8) or 0",
};

/// KEYS: the resources. ARGV: token, TTL in ms.
///
/// A key that already lives longer keeps its expiry, because a late extension must not shorten a newer one.
pub(super) const EXTEND: Script = Script {
    hash: "6fca350a2f14d476cc6ce3b8746064c258cdd739",
    text: "\
for _, key in ipairs(KEYS) do
  if redis.call('GET', key) ~= ARGV[1] then return 0 end
end
for _, key in ipairs(KEYS) do
  redis.call('PEXPIRE', key, math.max(redis.call('PTTL', key), ARGV[2]))
end
return 1",
};

/// The variant of [`EXTEND`] for a single resource. The general script costs 4% more CPU time.
pub(super) const EXTEND_ONE: Script = Script {
    hash: "ada9175b720b8fc6a4cb8bd835ea7f7f30b1435c",
    text: "\
local key, token, ttl = KEYS[1], ARGV[1], ARGV[2]
if redis.call('GET', key) ~= token then return 0 end
return redis.call('PEXPIRE', key, math.max(redis.call('PTTL', key), ttl))",
};

/// Makes each key that holds the token expire within the TTL. KEYS: the resources. ARGV: token, TTL in ms.
pub(super) const SHORTEN: Script = Script {
    hash: "1a512b8e816d277b9171da47e53a954ecc6b2fcf",
    text: "\
local reply = 1
for _, key in ipairs(KEYS) do
  if redis.call('GET', key) ~= ARGV[1] then reply = 0
  elseif redis.call('PTTL', key) > tonumber(ARGV[2]) then redis.call('PEXPIRE', key, ARGV[2]) end
end
return reply",
};

/// KEYS: the resources. ARGV: token.
///
/// When one key does not hold the token, those that do are removed all the same. An error (a key of another
/// type) is the reply only after that.
pub(super) const RELEASE: Script = Script {
    hash: "f884e009f72bacc16e0fb5859cc5293636a3dc3b",
    text: "\
local reply = 1
for _, key in ipairs(KEYS) do
  local value = redis.pcall('GET', key)
  if type(value) == 'table' then reply = value
  elseif value == ARGV[1] then redis.call('DEL', key)
  elseif reply == 1 then reply = 0 end
end
return reply",
};

/// The variant of [`RELEASE`] for a single resource. The general script costs 4% more CPU time.
pub(super) const RELEASE_ONE: Script = Script {
    hash: "b6a796aa8d73bb4ce6e26afe648196d086a8d1f1",
    text: "\
if redis.call('GET', KEYS[1]) == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
return 0",
};

/// KEYS: the resources. ARGV: the new token, TTL in ms, the old token.
pub(super) const REPLACE: Script = Script {
    hash: "1c5d2c034a0822dcc2e9e2dba5bc80fddf4b9ae6",
    text: "\
for _, key in ipairs(KEYS) do
  local value = redis.call('GET', key)
  if value ~= ARGV[1] and value ~= ARGV[3] then return 0 end
end
for _, key in ipairs(KEYS) do
  redis.call('SET', key, ARGV[1], 'KEEPTTL')
  if redis.call('PTTL', key) < tonumber(ARGV[2]) then redis.call('PEXPIRE', key, ARGV[2]) end
end
return 1",
};

/// KEYS: the resources, then their counters. ARGV: token, TTL in ms, proposal, the counters' TTL in ms,
/// which is 0 or left out where they live forever, and [`WHO`], as for [`ACQUIRE`].
///
/// Replies with the highest counter, and 0 for a refusal. Everything is checked before the first write. The
/// numbers are at most 2^53 - 1, so that a double has them exactly, and `%.0f` prints all of their digits.
/// Where the token is already stored but there is no counter any more, it counts: each grant has a number.
pub(super) const ACQUIRE_FENCED: Script = Script {
    hash: "e391bd71316aa3aef77eabb1820df87eeb717714",
    text: "\
local n, highest, free, seen, held = #KEYS / 2, 0, false, {}, nil
local lives = ARGV[4] ~= '0' and ARGV[4]
for i, key in ipairs(KEYS) do
  local value = redis.call('GET', key)
  if seen[key] then return redis.error_reply('FENCE ' .. key .. ' is a counter, too') end
  seen[key] = true
  if not value then free = free or i <= n
  elseif i <= n then
    if value ~= ARGV[1] and (not held or held == '(shared)') then held = string.sub(value, 1, 8) end
  elseif held then break
  elseif not string.match(value, '^[1-9]%d*$') or #value > 16 or tonumber(value) > 9007199254740991 then
    return redis.error_reply('FENCE no counter is stored at ' .. key)
  else highest = math.max(highest, tonumber(value)) end
end
if held or not free and highest > 0 then
  redis.call('SET', KEYS[1], ARGV[1], redis.call('GET', KEYS[1]) and 'NX' or 'XX', 'PX', ARGV[2]) -- Fails on a replica.
  return held and (ARGV[5] and ARGV[5] .. held or 0) or highest
end
local now = redis.call('TIME')
local counter = math.max(highest + 1, math.min(tonumber(ARGV[3]), now[1] * 1000000 + now[2] + 1000000))
if counter > 9007199254740991 then return redis.error_reply('FENCE no number is left') end
local digits = string.format('%.0f', counter)
for i = n + 1, 2 * n do
  if lives then redis.call('SET', KEYS[i], digits, 'PX', lives) else redis.call('SET', KEYS[i], digits) end
end
for i = 1, n do redis.call('SET', KEYS[i], ARGV[1], 'NX', 'PX', ARGV[2]) end
return counter",
};

/// The variant of [`ACQUIRE_FENCED`] for a single resource. The general script costs 7% more CPU time.
pub(super) const ACQUIRE_FENCED_ONE: Script = Script {
    hash: "3760262d1f598cb4a019c27913a793e70dfe9717",
    text: "\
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
    return redis.error_reply('FENCE no counter is stored at ' .. counter_key)
  end
  if holder then return counter end
end
local now = redis.call('TIME')
counter = math.max(counter + 1, math.min(tonumber(proposal), now[1] * 1000000 + now[2] + 1000000))
if counter > 9007199254740991 then return redis.error_reply('FENCE no number is left') end
local digits = string.format('%.0f', counter)
if counter_ttl and counter_ttl ~= '0' then redis.call('SET', counter_key, digits, 'PX', counter_ttl)
else redis.call('SET', counter_key, digits) end
redis.call('SET', key, token, 'NX', 'PX', ttl)
return counter",
};

/// KEYS: the resources, then their counters. ARGV: token, fencing token, TTL in ms (0: the keys keep
/// theirs), and the counters' TTL in ms, unless they live forever.
///
/// Replies with the highest counter, and 0 for a refusal. A counter that is not lower gets its TTL anew: it
/// has to outlive a lock that is extended for longer than that. A server whose memory is full allows this,
/// but no `SET`.
pub(super) const RAISE: Script = Script {
    hash: "41780a94f157e1308f86c4023a130874d3585d71",
    text: "\
local n, fence, ttl, counters = #KEYS / 2, tonumber(ARGV[2]), tonumber(ARGV[3]), {}
for i = 1, n do
  if redis.call('GET', KEYS[i]) ~= ARGV[1] then return 0 end
end
local highest = fence
for i = n + 1, 2 * n do
  local value = redis.call('GET', KEYS[i]) or '1'
  if not string.match(value, '^[1-9]%d*$') or #value > 16 or tonumber(value) > 9007199254740991 then
    return redis.error_reply('FENCE no counter is stored at ' .. KEYS[i])
  end
  counters[i] = tonumber(value)
  highest = math.max(highest, counters[i])
end
if fence > 9007199254740991 then return redis.error_reply('FENCE the fencing token is too high') end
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
  if lives > 0 then redis.call('PEXPIRE', KEYS[i], lives) end
end
return highest",
};

/// The variant of [`RAISE`] for a single resource. The general script costs 4% more CPU time.
pub(super) const RAISE_ONE: Script = Script {
    hash: "8a639d512335baf821124f979f846ec8235d2b33",
    text: "\
local key, counter_key = KEYS[1], KEYS[2]
local token, fence, ttl, counter_ttl = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4]
if redis.call('GET', key) ~= token then return 0 end
local stored = redis.call('GET', counter_key)
local counter = tonumber(stored or '0')
if stored and (not string.match(stored, '^[1-9]%d*$') or #stored > 16 or counter > 9007199254740991) then
  return redis.error_reply('FENCE no counter is stored at ' .. counter_key)
end
if fence > 9007199254740991 then return redis.error_reply('FENCE the fencing token is too high') end
if counter >= fence and (counter_ttl or redis.call('PTTL', counter_key) == -1) then
  if counter_ttl then redis.call('PEXPIRE', counter_key, counter_ttl) end
else
  counter = math.max(fence, counter)
  local digits = string.format('%.0f', counter)
  if counter_ttl then redis.call('SET', counter_key, digits, 'PX', counter_ttl)
  else redis.call('SET', counter_key, digits) end
end
ttl = math.max(redis.call('PTTL', key), ttl)
if ttl > 0 then redis.call('PEXPIRE', key, ttl) end
return counter",
};

/// KEYS: the resources, their readers, and where it stands that new ones have to wait. ARGV: token, TTL in
/// ms, and [`WHO`], if a refusal shall name the holder, or [`AGAIN`], if it puts back the keys of a reader,
/// who waits for nobody.
///
/// Who has to wait for a call that waits for readers is refused by readers.
///
/// As long as anybody reads, the resource holds `(shared)END`: so it is held for every client, also for those
/// that know no readers. For a reader that is alone, `,TOKEN` follows. Several are in the set beside it, each
/// with its own end. An end is in ms since the first of them came, and that of the resource is when it
/// expires: so the time is its end without its TTL.
///
/// The first statement of this script and of [`READ_NO_MORE`] does the same as the rest, for a reader that is
/// alone: most are.
pub(super) const READ: Script = Script {
    hash: "f1b005a3d59919cfb0aba09dc90fd0419a2affb3",
    text: "\
if #KEYS == 3 and not redis.call('GET', KEYS[1]) and redis.call('PTTL', KEYS[3]) <= 0 then
  redis.call('SET', KEYS[1], '(shared)' .. ARGV[2] .. ',' .. ARGV[1], 'PX', ARGV[2])
  return 1
end
redis.call('SET', KEYS[1], ARGV[1], redis.call('GET', KEYS[1]) and 'NX' or 'XX', 'PX', ARGV[2]) -- Fails on a replica.
local n, token, ttl, to_join = #KEYS / 3, ARGV[1], tonumber(ARGV[2]), {}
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
  end
end
for i, found in pairs(to_join) do
  local key, readers, now, last, alone = KEYS[i], KEYS[n + i], found[1], found[2], found[3]
  local ends = now + ttl
  if not alone then redis.call('SET', key, '(shared)' .. ends .. ',' .. token, 'PX', ttl)
  else
    if alone == '' then redis.call('ZREMRANGEBYSCORE', readers, 0, now)
    else
      redis.call('ZREMRANGEBYRANK', readers, 0, -1)
      redis.call('ZADD', readers, last, alone)
    end
    redis.call('ZADD', readers, ends, token)
    last = math.max(last, ends)
    redis.call('SET', key, '(shared)' .. last, 'PX', last - now)
    redis.call('PEXPIRE', readers, last - now)
  end
end
return 1",
};

/// KEYS: the resources, and their readers. ARGV: token, TTL in ms, and the old token if this one replaces
/// it. See [`READ`]. The first write is one that a server allows whose memory is full, and it allows the
/// others then.
pub(super) const READ_ON: Script = Script {
    hash: "01d9478e6a47e4fb760d4bc402c8f0fe7115ed84",
    text: "\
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
  if now >= ends then return 0 end
  to_extend[i] = {now, last, alone, math.max(ends, now + ARGV[2])}
end
for i, found in ipairs(to_extend) do
  local key, readers, now, last, alone, ends = KEYS[i], KEYS[n + i], found[1], found[2], found[3], found[4]
  redis.call('PEXPIRE', key, last - now)
  if alone ~= '' then redis.call('SET', key, '(shared)' .. ends .. ',' .. token, 'PX', ends - now)
  else
    if old_token then redis.call('ZREM', readers, old_token) end
    redis.call('ZADD', readers, ends, token)
    if ends > last then
      redis.call('SET', key, '(shared)' .. ends, 'PX', ends - now)
      redis.call('PEXPIRE', readers, ends - now)
    end
  end
end
return 1",
};

/// Makes one reader's hold expire within the TTL. The key then expires with whichever reader stays longest.
/// KEYS: the resources, and their readers. ARGV: token, TTL in ms. [`READ`] describes what is stored.
pub(super) const SHORTEN_READER: Script = Script {
    hash: "ea568db252d9b00d07a932f695da74ad6f43ed90",
    text: "\
local n, token, reply = #KEYS / 2, ARGV[1], 1
for i = 1, n do
  local key, readers = KEYS[i], KEYS[n + i]
  local last, alone = string.match(redis.call('GET', key) or '', '^%(shared%)(%d+),?(%x*)$')
  local ends = tonumber(alone == token and last or alone == '' and redis.call('ZSCORE', readers, token) or 0)
  local now = last and last - redis.call('PTTL', key) or 0
  if now >= ends then reply = 0
  elseif now + ARGV[2] < ends then
    ends = now + ARGV[2]
    redis.call('PEXPIRE', key, last - now) -- After this first write, a server that is out of memory allows the others.
    if alone == token then redis.call('SET', key, '(shared)' .. ends .. ',' .. token, 'PX', ARGV[2])
    else
      redis.call('ZADD', readers, ends, token)
      last = tonumber(redis.call('ZREVRANGE', readers, 0, 0, 'WITHSCORES')[2])
      redis.call('SET', key, '(shared)' .. last, 'PX', last - now)
      redis.call('PEXPIRE', readers, last - now)
    end
  end
end
return reply",
};

/// KEYS: the resources, and their readers. ARGV: token. See [`READ`]. What others hold is left as it is.
pub(super) const READ_NO_MORE: Script = Script {
    hash: "5e235ca9abb3e25ecb337e8bc262aa594520cf23",
    text: "\
if #KEYS == 2 and string.match(tostring(redis.pcall('GET', KEYS[1])), '^%(shared%)%d+,(.*)') == ARGV[1] then
  return redis.call('DEL', KEYS[1])
end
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
    redis.call('ZREM', readers, token)
    if tonumber(ends) == tonumber(last) then
      local new_last = tonumber(redis.call('ZREVRANGE', readers, 0, 0, 'WITHSCORES')[2] or 0)
      if now >= new_last then redis.call('DEL', key, readers)
      else
        redis.call('SET', key, '(shared)' .. new_last, 'PX', new_last - now)
        redis.call('PEXPIRE', readers, new_last - now)
      end
    end
  end
end
return reply",
};

/// KEYS: the resources, and where it stands that new readers have to wait. ARGV: for how long, in ms, and
/// who waits for them. Of several, the one that waits last counts, and nobody ends the wait for another.
pub(super) const HOLD_BACK: Script = Script {
    hash: "23759ce15c0d540a4ac6c017d3d6b6f31363577a",
    text: "\
local n = #KEYS / 2
for i = 1, n do
  local sign = KEYS[n + i]
  local left = redis.call('PTTL', sign)
  if left == -1 then -- of somebody else
  elseif ARGV[1] == '0' then
    if redis.call('GET', sign) == ARGV[2] then redis.call('DEL', sign) end
  elseif left < tonumber(ARGV[1]) and string.sub(redis.call('GET', KEYS[i]) or '', 1, 8) == '(shared)' then
    redis.call('SET', sign, ARGV[2], 'PX', ARGV[1])
  end
end
return 1",
};

/// The argument of a script that names who holds a key: its reply begins with it.
pub(super) const WHO: &str = "held by ";
/// The argument of [`READ`] for a reader whose keys are put back.
pub(super) const AGAIN: &str = "again";

/// KEYS: the resources. ARGV: how many bytes of a value to return.
pub(super) const INSPECT: Script = Script {
    hash: "14e8546cb524b4e2cbb763a3049d18d3f52d5faa",
    text: "\
local reply = {}
for i, key in ipairs(KEYS) do
  local value = redis.call('GET', key)
  reply[i] = {value and string.sub(value, 1, ARGV[1]), redis.call('PTTL', key)}
end
return reply",
};

/// As [`INSPECT`]. KEYS: the resources, then their notes. ARGV: also how many bytes of a note to return.
///
/// What another client has stored at a note's key, of whatever type, is no error.
pub(super) const INSPECT_WITH_NOTES: Script = Script {
    hash: "ec87b5cb9161cc006684d2a147e9acfcc53d0095",
    text: "\
local n, reply = #KEYS / 2, {}
for i = 1, n do
  local value, note = redis.call('GET', KEYS[i]), redis.pcall('GET', KEYS[n + i])
  note = type(note) == 'string' and string.sub(note, 1, ARGV[2])
  reply[i] = {value and string.sub(value, 1, ARGV[1]), redis.call('PTTL', KEYS[i]), note}
end
return reply",
};

/// KEYS: the resources, then their notes. ARGV: token, its prefix, and the text, unless the notes are
/// removed. For a reader, token and prefix are the beginning of what [`READ`] stores.
///
/// A note is `note PREFIX TEXT`. What is stored at its key by somebody else stays: it may be a lock. A note
/// expires with its resource, and so is not written where that never expires. The prefix decides which
/// notes are removed: their resources may have been released already.
pub(super) const ANNOTATE: Script = Script {
    hash: "152cc536e44483148ba4d078bbadf894a4cd170d",
    text: "\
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
    if ttl > 0 then redis.call('SET', KEYS[n + i], mark .. ARGV[3], 'PX', ttl) end
  end
end
return 1",
};

/// What the value of a note begins with. The prefix of its holder's token follows.
pub(super) const NOTE_MARK: &str = "note ";

/// KEYS: those of a request. ARGV: the key of a note. The reply has a line for each field, as in `INFO`, or
/// [`REFUSED`] and why. One line each follows if the server has the native acquire, and takes hashes, and the
/// user may call them, and if the user may not write notes. Redis 6.2 cannot tell, and takes one section at a
/// time. What would be refused is not called, as the server would count or log it.
pub(super) const SERVER_INFO: Script = Script {
    hash: "972d04094e9a51e7eb68887a9574222a05f89382",
    text: "\
local reply, refused = '', 'refused:NOPERM INFO'
local function may(...)
  if not redis.acl_check_cmd then return nil end
  local known, may = pcall(redis.acl_check_cmd, ...)
  return known and may
end
local function add(section, fields)
  local info = redis.pcall('INFO', section)
  if type(info) == 'table' and info.err then refused = 'refused:' .. info.err end
  if type(info) ~= 'string' then return end
  for _, field in ipairs(fields) do
    reply = reply .. (string.match(info, '\\n' .. field .. ':[^\\r\\n]*') or '')
  end
end
if may('INFO', 'server') ~= false then
  add('server', {'run_id', 'uptime_in_seconds', 'redis_version', 'valkey_version', 'server_time_usec'})
  add('replication', {'role', 'master_replid2'})
  add('memory', {'maxmemory', 'maxmemory_policy'})
  add('persistence', {'aof_enabled'})
  add('stats', {'total_net_repl_input_bytes'})
end
if reply == '' then reply = refused end
if may('SET', KEYS[1], '', 'NX', 'GET', 'PX', 1) then reply = reply .. '\\nset:1' end
if may('EVALSHA', '', 1, KEYS[1]) then reply = reply .. '\\nevalsha:1' end
if may('SET', ARGV[1], '') == false then reply = reply .. '\\nno_notes:1' end
return reply",
};

/// What the reply of [`SERVER_INFO`] begins with where the server refuses `INFO` to the script.
pub(super) const REFUSED: &str = "refused:";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_script_has_its_hash() {
        for Script { text, hash } in [
            ACQUIRE,
            ACQUIRE_ONE,
            EXTEND,
            EXTEND_ONE,
            SHORTEN,
            SHORTEN_READER,
            RELEASE,
            RELEASE_ONE,
            REPLACE,
            ACQUIRE_FENCED,
            ACQUIRE_FENCED_ONE,
            RAISE,
            RAISE_ONE,
            READ,
            READ_ON,
            READ_NO_MORE,
            HOLD_BACK,
            INSPECT,
            INSPECT_WITH_NOTES,
            ANNOTATE,
            SERVER_INFO,
        ] {
            assert_eq!(sha1_smol::Sha1::from(text).digest().to_string(), hash, "{text}");
        }
    }
}

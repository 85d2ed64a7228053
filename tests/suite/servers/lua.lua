-- Runs the library's scripts in Lua 5.4 for lua.rs, which relays their commands to a real server.
--
-- Each line of the input is a Lua expression: a call of `run` or `missed`, or the reply to a relayed command.
-- The output is a series of RESP arrays: either `EVAL` and its arguments, or `done` and the call's result.

-- The server executes each command in this script, which returns the reply as a Lua expression.
local RELAY = [[
local function literal(value)
  if type(value) == 'string' then
    return '"' .. value:gsub('%W', function(byte) return string.format('\\%03d', byte:byte()) end) .. '"'
  elseif type(value) == 'number' then return string.format('%.0f', value)
  elseif type(value) ~= 'table' then return tostring(value) end
  local fields = ''
  for key, field in pairs(value) do fields = fields .. '[' .. literal(key) .. ']=' .. literal(field) .. ',' end
  return '{' .. fields .. '}'
end
if ARGV[1] == 'pcall' then return literal({true, redis.pcall(unpack(ARGV, 2))}) end
return literal({pcall(redis.acl_check_cmd, unpack(ARGV, 2))})]]

local function resp(value)
  if not value then return '$-1\r\n' end
  if type(value) == 'string' then return '$' .. #value .. '\r\n' .. value .. '\r\n' end
  if math.type(value) == 'integer' then return ':' .. value .. '\r\n' end
  if type(value) ~= 'table' then return '-ERR the reply ' .. tostring(value) .. ' is not an integer\r\n' end
  if value.err then return '-' .. value.err .. '\r\n' end
  local items = {}
  for i, item in ipairs(value) do items[i] = resp(item) end
  return '*' .. #items .. '\r\n' .. table.concat(items)
end

local function send(message)
  io.write(resp(message))
  io.flush()
end

local function evaluate(line) return assert(load('return ' .. line))() end

local function relay(...)
  local command = {'EVAL', RELAY, 0, ...}
  for i, word in ipairs(command) do command[i] = tostring(word) end
  send(command)
  local result = evaluate(io.read())
  if not result[1] then error(result[2], 0) end
  return result[2]
end

redis = {}

function redis.error_reply(message) return {err = message} end

function redis.acl_check_cmd(...) return relay('acl_check_cmd', ...) end

function redis.pcall(name, ...)
  -- Servers differ in how they print a number, and some get only rare values wrong, so allow only strings.
  for _, argument in ipairs({...}) do
    if type(argument) ~= 'string' then error(name .. ' got a ' .. type(argument) .. ' instead of a string', 0) end
  end
  local reply = relay('pcall', name, ...)
  -- A server may print a score with an exponent, which Lua 5.4 reads as a floating-point number.
  if name == 'ZSCORE' and type(reply) == 'string' then reply = string.format('%.16e', reply) end
  if name == 'ZREVRANGE' and reply[2] then reply[2] = string.format('%.16e', reply[2]) end
  return reply
end

function redis.call(...)
  local reply = redis.pcall(...)
  if type(reply) == 'table' and reply.err then error(reply.err, 0) end
  return reply
end

-- For each `if` and `elseif` of the script, the condition's text and the outcomes that it has had.
local conditions = {}

function branch(index, outcome)
  conditions[index][not not outcome] = true
  return outcome
end

-- Runs a script, and records the outcomes of its conditions. A line hook would miss the branches that share
-- a line with their condition.
function run(text, keys, arguments)
  local index = 0
  text = text:gsub('%-%- [^\n]*', ''):gsub('if%s(.-)%sthen%f[%W]', function(condition)
    index = index + 1
    conditions[index] = conditions[index] or {text = condition}
    return 'if branch(' .. index .. ', ' .. condition .. ') then'
  end)
  KEYS, ARGV = keys, arguments
  local ok, reply = pcall(assert(load(text, '=script')))
  if ok then return reply end
  return {err = 'ERR ' .. reply}
end

-- Returns the outcomes that no run has had.
function missed()
  local list = {}
  for _, condition in ipairs(conditions) do
    for _, outcome in ipairs({true, false}) do
      if not condition[outcome] then list[#list + 1] = condition.text .. ' was never ' .. tostring(outcome) end
    end
  end
  return list
end

for line in io.lines() do send({'done', evaluate(line) or false}) end

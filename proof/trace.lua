-- trace: run a script, then record the call and its effects.
-- script_tracing.py fills in @NAME@ and @BODY@. A MessagePack record is appended to the list
-- `history:{<queue>:<shard>}`:
--   sequence number, script name, server time in µs as the script read it, command count, ARGV,
--   whether the script failed, its reply or error message, effects, locks
-- An effect is {command, key without the prefix, reply, remaining arguments...}. One is recorded for
-- each command that may change a traced key. Multi-key commands produce one effect per key.
-- `locks` has a {group, token} for each existing lock that the script read.
local TRACED_KEYS = { dead = true, ["scheduled:data"] = true, wide = true }
local TRACED_PREFIXES = { q = true, lock = true, retries = true }
local IS_READ = {
  EXISTS = true, GET = true, HEXISTS = true, HGET = true, HGETALL = true, HLEN = true, HMGET = true,
  HSCAN = true, LINDEX = true, LLEN = true, LRANGE = true, MGET = true, PTTL = true, TIME = true,
  TYPE = true, XLEN = true, XRANGE = true, XREVRANGE = true,
}
local IS_MULTI_KEY = { DEL = true, UNLINK = true }

local commands, effects, locks, now_us = 0, {}, {}, nil

local function record_effect(reply, command, key, ...)
  if type(key) ~= "string" then return end
  local name = string.sub(key, #KEYS[1] + 2)
  if TRACED_KEYS[name] or TRACED_PREFIXES[string.match(name, "^(%a+):")] then
    table.insert(effects, { command, name, reply, ... })
  end
end

local function record_lock(key)
  local group = string.match(key, "^:lock:(.*)", #KEYS[1] + 1)
  local token = group and redis.pcall("GET", key)
  if type(token) == "string" then table.insert(locks, { group, token }) end
end

local function observe(reply, ...)
  local command = ...
  if command == "TIME" then
    now_us = now_us or tonumber(reply[1]) * 1000000 + tonumber(reply[2])
  elseif type(reply) == "table" and reply.err then
    return
  elseif IS_MULTI_KEY[command] then
    for index = 2, select("#", ...) do record_effect(reply, command, (select(index, ...))) end
  elseif not IS_READ[command] then
    record_effect(reply, ...)
  else
    for index = 2, command == "MGET" and select("#", ...) or 2 do record_lock((select(index, ...))) end
  end
end

local function traced(call)
  return function(...)
    commands = commands + 1
    local reply = call(...)
    observe(reply, ...)
    return reply
  end
end

local function body(redis)
@BODY@
end

local ok, reply = pcall(body, setmetatable({ call = traced(redis.call), pcall = traced(redis.pcall) }, { __index = redis }))
local history, result = "history:" .. string.match(KEYS[1], "{.*}"), reply
if not ok then result = type(reply) == "table" and reply.err or tostring(reply) end
if not now_us then observe(redis.call("TIME"), "TIME") end
redis.call("RPUSH", history, cmsgpack.pack({
  redis.call("INCR", history .. ":last"), @NAME@, now_us, commands, ARGV, not ok, result, effects, locks,
}))
if not ok then error(reply, 0) end
return reply

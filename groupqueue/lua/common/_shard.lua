-- Open a shard, read its keys with type checks, and manage its flags and wake-up signals.
--
-- Most functions take `shard`, a table that lasts for one script call. Libraries also keep their budgets and caches
-- in it.
--
-- Redis doesn't roll back a failed script, so a key that has the wrong type after a manual edit must not raise an
-- error halfway. Before the first write, `read` reports such a key. After it, scripts use try_read, or redis.pcall,
-- which returns an error as a table. A missing value is false, not nil.

--@define init_shard
-- Create the shard context: the key prefix and the server time, read once.
-- A caller that routes by group passes its shard layout and the group in further KEYS. check_route then raises an error
-- if the call belongs in another shard, and sets `shard.move` during resharding; see sharding/_routing.lua.
--@lazy check_route
local function init_shard(prefix)
  local time = redis.call("TIME") -- {seconds, microseconds}
  local now_us = tonumber(time[1]) * 1000000 + tonumber(time[2])
  local shard = {
    prefix = prefix,
    now_us = now_us,
    now = now_us / 1000, -- Epoch ms with a µs fraction, to avoid tied scores.
    now_ms = math.floor(now_us / 1000),
    -- open_shard sets these two.
    size = false,
    flags = "",
  }
  if KEYS[3] then check_route(shard) end
  return shard
end

--@define open_shard
-- Create the shard context and type-check the named keys, so that errors occur before the first write.
-- Counters and wake-up signals need no check; see increment and wake_worker. Sets:
--   shard.size[name]  the size of each key, or 0; for `fence`, the last token or false
--   shard.size.holding  the number of messages scheduled with `hold`, if `scheduled` is named
--   shard.flags       the queue's flags (see set_flag), if `paused` is named
--@include read
--@include init_shard
-- A size command costs a third as much as TYPE and also fails on a wrong type.
local SIZE_COMMANDS = { -- All other keys are hashes.
  wake = "LLEN", dead = "XLEN", log = "XLEN", fence = "GET", workers = "ZCARD", jobs = "ZCARD", scheduled = "ZCARD",
  deep = "ZCARD", leaving = "ZCARD", parcel = "LLEN",
  ["ready:0"] = "ZCARD", ["ready:1"] = "ZCARD", ["ready:2"] = "ZCARD",
  ["ready:3"] = "ZCARD", ["ready:4"] = "ZCARD",
}

local function open_shard(prefix, names)
  -- Preallocate the fields, because growing a table is slower.
  local size = { paused = 0, holding = 0, scheduled = 0, attempts = 0, failures = 0, errors = 0, holders = 0,
    fence = false, ["ready:0"] = 0, ["ready:1"] = 0, ["ready:2"] = 0, ["ready:3"] = 0, ["ready:4"] = 0 }
  local shard = init_shard(prefix)
  shard.size = size
  for index = 1, #names do
    local name = names[index]
    size[name] = read(SIZE_COMMANDS[name] or "HLEN", prefix .. ":" .. name)
  end
  if size.paused > 0 then shard.flags = redis.call("HGET", prefix .. ":paused", "") or "" end
  if shard.flags ~= "" then
    -- Also type-check the keys that are only used while the corresponding flag is set.
    local FLAG_KEYS = { stopped = "meta", rates = "rates", doomed = "doomed", wide = "wide", moving = "moving",
      topics = "meta" }
    for flag in string.gmatch(shard.flags, "%a+") do
      if FLAG_KEYS[flag] then read("HLEN", prefix .. ":" .. FLAG_KEYS[flag]) end
    end
  end
  if size.scheduled > 0 then
    -- Holding messages have no data entry. Equal sizes therefore mean that there are none, and scripts can skip
    -- checking group heads.
    local data_size = size["scheduled:data"] or read("HLEN", prefix .. ":scheduled:data")
    if data_size ~= size.scheduled then size.holding = read("HLEN", prefix .. ":scheduled:held") end
  end
  return shard
end

--@define get_wrong_type
-- Return a key's type if it exists and is incompatible with `command`, otherwise nil.
local function get_wrong_type(command, key)
  local types = {
    GET = "string", HINCRBY = "hash", HLEN = "hash", HGETALL = "hash", HMGET = "hash", HSCAN = "hash",
    LINDEX = "list", LLEN = "list", LPUSH = "list", LRANGE = "list", XLEN = "stream", XRANGE = "stream",
    ZCARD = "zset", ZSCAN = "zset", ZSCORE = "zset",
  }
  local actual = redis.call("TYPE", key).ok
  if actual == "none" or actual == types[command] then return nil end
  return actual
end

--@define read
-- Run a read-only command, raising an error that names the key if it has the wrong type. Call this before the
-- script's first write.
--@lazy get_wrong_type
local function read(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) ~= "table" or not reply.err then return reply end
  local actual = get_wrong_type(command, key)
  -- Redis 8 doesn't remove line breaks from a script's error, so one in a group's name would end the reply.
  if actual then error("WRONGKEY " .. string.gsub(key, "[\r\n]", " ") .. " is a " .. actual, 0) end
  error(reply) -- Some other error, such as a missing permission.
end

--@define try_read
-- Like `read`, but return false on a wrong type, so that one damaged group does not block the others.
--@lazy get_wrong_type
local function try_read(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) ~= "table" or not reply.err then return reply end
  if get_wrong_type(command, key) then return false end
  error(reply)
end

--@define has_flag
-- Return whether a queue flag is set; see set_flag.
local function has_flag(shard, flag)
  return shard.flags ~= "" and string.find(shard.flags, flag, 1, true) ~= nil
end

--@define set_flag
-- Set or clear a queue flag. Flags are stored in `paused` under the empty field, which is not a valid group
-- name. Scripts read that hash anyway, so flags cost nothing in queues that have none.
--   stopped  the whole queue is paused
--   topics   topics are paused
--   rates    the queue or a group has a rate override
--   doomed   groups are being dead-lettered
--   wide     concurrent groups exist
--   moving   groups are migrating to or from another shard
local function set_flag(shard, flag, enabled)
  local flags = {}
  for other in string.gmatch(shard.flags, "%a+") do
    -- Match substrings, as has_flag does.
    if not string.find(other, flag, 1, true) then flags[#flags + 1] = other end
  end
  if enabled then flags[#flags + 1] = flag end
  shard.flags = table.concat(flags, " ")
  if #flags > 0 then
    redis.call("HSET", shard.prefix .. ":paused", "", shard.flags)
    shard.size.paused = math.max(shard.size.paused, 1) -- The hash is no longer empty.
  else
    redis.call("HDEL", shard.prefix .. ":paused", "")
  end
end

--@define wake_worker
-- Wake one idle worker. Signals carry no data, and a few are enough because a worker that leaves due groups
-- unclaimed sends another. Workers also poll, since a signal can be lost: the key may have the wrong type, or
-- a worker with a minimum priority may miss a signal meant for it.
--@include try_read
local MAX_WAKEUPS = 16

local function wake_worker(shard)
  local key = shard.prefix .. ":wake"
  local pending = try_read("LLEN", key)
  if pending and pending < MAX_WAKEUPS then redis.call("LPUSH", key, "1") end
end

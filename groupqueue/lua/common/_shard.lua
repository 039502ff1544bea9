-- Open a shard, read its keys with type checks, and manage its flags and wake-up signals.

--@define init_shard
-- begin: what every script needs first: the prefix, and the server's clock, read once. A call that says why it has
-- come to this shard is held to that, see admit.
--@lazy check_route
local function init_shard(prefix)
  local time = redis.call("TIME")
  local now_us = tonumber(time[1]) * 1000000 + tonumber(time[2])
  local shard = { prefix = prefix, now_us = now_us,
    now = now_us / 1000, -- epoch ms with the µs as its fraction: scores never tie
    now_ms = math.floor(now_us / 1000), size = false, flags = "" }
  if KEYS[3] then check_route(shard) end
  return shard
end

--@define open_shard
-- open_shard: begin a script, and check the types of the keys that it names. So an error ends the
-- script before anything is written. Counters and hints are not checked: see increment and hint.
-- `shard.size[name]` is the size of each key, 0 when it does not exist; for `fence` it is the last
-- token itself, false when there is none. With `scheduled` among the names, `shard.size.held` is how
-- many scheduled messages were published with `hold`. With `paused`, `shard.flags` has the queue's
-- flags, see set_flag.
--@include read
--@include init_shard
-- Asking for a key's size costs a third of asking for its type, and fails for another type as well.
local SIZE_COMMANDS = { -- all others are hashes
  wake = "LLEN", dead = "XLEN", log = "XLEN", fence = "GET", workers = "ZCARD", jobs = "ZCARD", scheduled = "ZCARD",
  deep = "ZCARD", leaving = "ZCARD", parcel = "LLEN",
  ["ready:0"] = "ZCARD", ["ready:1"] = "ZCARD", ["ready:2"] = "ZCARD",
  ["ready:3"] = "ZCARD", ["ready:4"] = "ZCARD",
}

local function open_shard(prefix, names)
  -- With all its fields from the start the table need not grow, which would cost more.
  local size = { paused = 0, held = 0, scheduled = 0, attempts = 0, failures = 0, errors = 0, holders = 0, fence = false,
    ["ready:0"] = 0, ["ready:1"] = 0, ["ready:2"] = 0, ["ready:3"] = 0, ["ready:4"] = 0 }
  local shard = init_shard(prefix)
  shard.size = size
  for _, name in ipairs(names) do
    size[name] = read(SIZE_COMMANDS[name] or "HLEN", prefix .. ":" .. name)
  end
  if size.paused > 0 then shard.flags = redis.call("HGET", prefix .. ":paused", "") or "" end
  if shard.flags ~= "" then
    -- The keys that exist only in queues with a flag, by that flag.
    local KEY_OF = { stopped = "meta", rates = "rates", doomed = "doomed", wide = "wide", moving = "moving" }
    for word in string.gmatch(shard.flags, "%a+") do
      if KEY_OF[word] then read("HLEN", prefix .. ":" .. KEY_OF[word]) end
    end
  end
  if size.scheduled > 0 then
    -- Messages with `hold` have no data, so equal sizes say that there are none. Then scripts need
    -- not look at the heads of groups.
    local data = size["scheduled:data"] or read("HLEN", prefix .. ":scheduled:data")
    if data ~= size.scheduled then size.held = read("HLEN", prefix .. ":scheduled:held") end
  end
  return shard
end

--@define get_wrong_type
-- get_wrong_type: the type of a key, if it exists and its type is not the one that a command is for.
local function get_wrong_type(command, key)
  local types = {
    GET = "string", HINCRBY = "hash", HLEN = "hash", HGETALL = "hash", HMGET = "hash", HSCAN = "hash",
    LINDEX = "list", LLEN = "list", LPUSH = "list", XLEN = "stream", XRANGE = "stream", ZCARD = "zset",
    ZSCAN = "zset", ZSCORE = "zset",
  }
  local actual = redis.call("TYPE", key).ok
  return actual ~= types[command] and actual ~= "none" and actual or nil
end

--@define read
-- read: send a command that only reads. A key of another type ends the script with an error that names
-- the key. So scripts call this before their first write.
--@lazy get_wrong_type
local function read(command, key, ...)
  local found = redis.pcall(command, key, ...)
  if type(found) ~= "table" or not found.err then return found end
  local actual = get_wrong_type(command, key)
  if actual then error("WRONGKEY " .. key .. " is a " .. actual, 0) end
  error(found) -- another error, such as a missing permission
end

--@define try_read
-- try_read: as `read`, but returns false for a key of another type. For the keys of one group, when
-- the call must go on with other groups.
--@lazy get_wrong_type
local function try_read(command, key, ...)
  local found = redis.pcall(command, key, ...)
  if type(found) ~= "table" or not found.err then return found end
  if get_wrong_type(command, key) then return false end
  error(found)
end

--@define has_flag
-- has_flag: tell whether a flag of this queue is set; see set_flag.
local function has_flag(shard, word)
  return shard.flags ~= "" and string.find(shard.flags, word, 1, true) ~= nil
end

--@define set_flag
-- set_flag: note whether this queue uses something special. Scripts read `paused` anyway, so the flags
-- are in its empty field, which no group can have, and queues without flags pay nothing for them:
--   stopped  the whole queue is paused
--   rates    groups or the queue have a rate of their own
--   doomed   groups are being dead-lettered
--   wide     groups have several messages in flight at once
--   moving   groups are on their way from or to another shard
local function set_flag(shard, word, is_on)
  local words = {}
  for other in string.gmatch(shard.flags, "%a+") do
    -- Not `~=`: has_flag finds it in any text.
    if not string.find(other, word, 1, true) then words[#words + 1] = other end
  end
  if is_on then words[#words + 1] = word end
  shard.flags = table.concat(words, " ")
  if #words > 0 then
    redis.call("HSET", shard.prefix .. ":paused", "", shard.flags)
    shard.size.paused = math.max(shard.size.paused, 1)
  else
    redis.call("HDEL", shard.prefix .. ":paused", "")
  end
end

--@define wake_worker
-- hint: wake one idle worker. A hint carries no work. A few are enough, since a worker that leaves due
-- groups behind sends the next hint. No hint is certain to arrive: the key may be of another type, and a
-- worker with a minimum priority may miss the hint that was for it. So workers also look from time to
-- time.
--@include try_read
local HINTS_KEPT = 16

local function wake_worker(shard)
  local hints = shard.prefix .. ":wake"
  local waiting = try_read("LLEN", hints)
  if waiting and waiting < HINTS_KEPT then redis.call("LPUSH", hints, "1") end
end

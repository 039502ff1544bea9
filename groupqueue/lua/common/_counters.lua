-- Update a shard's counters and statistics.

--@define increment
-- increment: add to a counter in a hash, and return the new value. Scripts count after their first
-- write, when an error would leave things half done. So a field that is no number is no error here;
-- see reset_counter.
--@lazy reset_counter
local function increment(key, field, by)
  local now = redis.pcall("HINCRBY", key, field, by)
  if type(now) ~= "table" then return now end
  return reset_counter(key, field, by, now)
end

--@define reset_counter
-- reset_counter: deal with a counter that could not be added to, which only editing by hand can cause.
-- A value that is no number, or is too large, begins anew. A key of another type is left as it is for
-- an operator, and nothing is counted.
--@include is_integer
--@include get_wrong_type
local function reset_counter(key, field, by, refusal)
  if get_wrong_type("HINCRBY", key) then return 0 end
  local noted = redis.call("HGET", key, field)
  if not noted or is_integer(noted) then error(refusal) end
  redis.call("HSET", key, field, by)
  return tonumber(by)
end

--@define increment_stat
-- tally: add to a counter of `stats`, in total and for the running minute, which is kept for 48 hours.
--@include format_int
--@include increment
local MINUTES_KEPT_S = "172800"

local function increment_stat(shard, counter, count)
  if count == 0 then return end
  local number, minute = format_int(count), shard.prefix .. ":stats:" .. format_int(math.floor(shard.now_us / 60000000))
  increment(shard.prefix .. ":stats", counter, number)
  if increment(minute, counter, number) == count then
    redis.call("EXPIRE", minute, MINUTES_KEPT_S)
  end
end

--@define record_depth
-- record_depth: remember groups that have many messages, so that operators find the largest of very many groups.
-- Takes {group, messages, …}. For each it looks at another one that was noted, and forgets it if it has fewer than
-- `least` messages by now. No script depends on the key, so a wrong type is left to the audit.
--@include format_int
local KEPT_S = "172800"

local function record_depth(shard, deep, least)
  local key = shard.prefix .. ":deep"
  for index = 1, #deep, 2 do
    redis.pcall("ZADD", key, format_int(deep[index + 1]), deep[index])
    local size = redis.pcall("ZCARD", key)
    local at = type(size) == "number" and format_int((shard.now_us + index) % size)
    local other = at and redis.pcall("ZRANGE", key, at, at)[1]
    local depth = other and redis.pcall("LLEN", shard.prefix .. ":q:" .. other)
    if type(depth) == "number" and depth < least then redis.pcall("ZREM", key, other) end
  end
  redis.pcall("EXPIRE", key, KEPT_S)
end

-- Update a shard's counters and statistics.

--@define increment
-- Increment a hash field and return its new value. Counters are updated after a script's first write, when an
-- error would leave a partial update, so invalid values are reset instead of raising an error.
--@lazy reset_counter
local function increment(key, field, amount)
  local result = redis.pcall("HINCRBY", key, field, amount)
  if type(result) ~= "table" then return result end
  return reset_counter(key, field, amount, result)
end

--@define reset_counter
-- Recover from a failed increment of a manually edited counter. Reset a non-numeric or oversized value. Leave
-- a key of the wrong type for an operator to repair, and count nothing.
--@include is_integer
--@include get_wrong_type
local function reset_counter(key, field, amount, increment_error)
  if get_wrong_type("HINCRBY", key) then return 0 end
  local stored = redis.call("HGET", key, field)
  -- If the value isn't to blame, the cause is something else, such as a missing permission.
  if not stored or is_integer(stored) then error(increment_error) end
  redis.call("HSET", key, field, amount)
  return tonumber(amount)
end

--@define increment_stat
-- Increment a `stats` counter, both the total and the current minute's bucket (kept for 48 hours).
--@include format_int
--@include increment
local METRICS_TTL_SECONDS = "172800"

local function increment_stat(shard, counter, count)
  if count == 0 then return end
  local amount = format_int(count)
  local minute = math.floor(shard.now_us / 60000000)
  local minute_key = shard.prefix .. ":stats:" .. format_int(minute)
  increment(shard.prefix .. ":stats", counter, amount)
  local is_new_counter = increment(minute_key, counter, amount) == count
  if is_new_counter then redis.call("EXPIRE", minute_key, METRICS_TTL_SECONDS) end
end

--@define record_depth
-- Record large groups so that operators can find them without a full scan. `depths` is {group, depth, …}. For
-- each addition, sample one recorded group and remove it if it has shrunk below `min_depth`. Delivery does
-- not depend on this key, so a wrong type is left for the audit to report.
--@include format_int
local DEPTH_TTL_SECONDS = "172800"

local function record_depth(shard, depths, min_depth)
  local key = shard.prefix .. ":deep"
  for index = 1, #depths, 2 do
    local group = depths[index]
    local depth = depths[index + 1]
    redis.pcall("ZADD", key, format_int(depth), group)
    local size = redis.pcall("ZCARD", key)
    if type(size) == "number" then
      local rank = format_int((shard.now_us + index) % size) -- The clock serves as a random number.
      local sampled = redis.pcall("ZRANGE", key, rank, rank)[1]
      local sampled_depth = sampled and redis.pcall("LLEN", shard.prefix .. ":q:" .. sampled)
      if type(sampled_depth) == "number" and sampled_depth < min_depth then redis.pcall("ZREM", key, sampled) end
    end
  end
  redis.pcall("EXPIRE", key, DEPTH_TTL_SECONDS)
end

-- Convert, compare and validate numbers, timestamps and tables.

--@define format_int
-- Format an integer. Lua's tostring uses scientific notation (1e+15) for large values.
local function format_int(number)
  if number == 1 then return "1" end -- Fast path for the most common increment.
  return string.format("%d", number)
end

--@define format_score
-- Format a time in ms as a ZADD score with µs precision, which a double can represent. Formatting two
-- integers is twice as fast as formatting a float.
local function format_score(milliseconds)
  local us = math.floor(milliseconds * 1000 + 0.5)
  return string.format("%d.%03d", math.floor(us / 1000), us % 1000)
end

--@define min_wait
-- Return the shorter of two waits in ms. Either may be WAIT_INDEFINITELY, which is negative.
local function min_wait(first_ms, second_ms)
  if first_ms < 0 then return second_ms end
  if second_ms < 0 then return first_ms end
  return math.min(first_ms, second_ms)
end

--@define flatten
-- Flatten a table to {name, value, …} for a reply. The order is undefined.
local function flatten(values)
  local reply = {}
  for name, value in pairs(values) do
    reply[#reply + 1] = name
    reply[#reply + 1] = value
  end
  return reply
end

--@define read_hash
-- Read a small hash into a table.
local function read_hash(key)
  local reply = redis.call("HGETALL", key)
  local fields = {}
  for index = 1, #reply, 2 do fields[reply[index]] = reply[index + 1] end
  return fields
end

--@define is_integer
-- Return whether a string is an integer that HINCRBY accepts: 7, but not 007.
local function is_integer(text)
  local MAX_SAFE_LENGTH = 17 -- Well within 64 bits.
  if text == "0" then return true end
  return #text <= MAX_SAFE_LENGTH and string.find(text, "^-?[1-9]%d*$") ~= nil
end

--@define is_timestamp
-- Return whether a score is a valid time in epoch ms: not negative, before the year 10000, and before
-- `latest_ms` if given.
local MAX_TIMESTAMP_MS = 253402300800000 -- The year 10000.

local function is_timestamp(score, latest_ms)
  local ms = tonumber(score)
  if not ms then return false end
  if latest_ms and ms >= latest_ms then return false end
  return ms >= 0 and ms < MAX_TIMESTAMP_MS
end

--@define is_token
-- Return whether a string is a valid fencing token: a time in µs at most ten years ahead of the server clock.
-- Arithmetic is exact in that range.
local MAX_TOKEN_AHEAD_US = 3660 * 86400000000

local function is_token(shard, text)
  return string.find(text, "^%d+$") ~= nil and tonumber(text) < shard.now_us + MAX_TOKEN_AHEAD_US
end

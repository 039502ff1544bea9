-- Convert, compare and validate numbers, timestamps and tables.

--@define format_int
-- digits: a whole number as text; Lua's own tostring turns large ones into 1e+15.
local function format_int(number)
  if number == 1 then return "1" end -- which is most of what is counted
  return string.format("%d", number)
end

--@define format_score
-- score: a moment in ms as text for ZADD, to the µs, which a double can represent. Formatting two whole
-- numbers takes half the time of formatting a fraction.
local function format_score(milliseconds)
  local us = math.floor(milliseconds * 1000 + 0.5)
  return string.format("%d.%03d", math.floor(us / 1000), us % 1000)
end

--@define min_wait
-- sooner: the shorter of two waits in ms; -1 means for ever.
local function min_wait(one, other)
  if one < 0 then return other end
  if other < 0 then return one end
  return math.min(one, other)
end

--@define flatten
-- named: a table as a reply can carry it: {name, value, …}, in any order.
local function flatten(values)
  local reply = {}
  for name, value in pairs(values) do
    reply[#reply + 1], reply[#reply + 2] = name, value
  end
  return reply
end

--@define read_hash
-- read_hash: all fields of a small hash, as a table.
local function read_hash(key)
  local found, fields = redis.call("HGETALL", key), {}
  for index = 1, #found, 2 do fields[found[index]] = found[index + 1] end
  return fields
end

--@define is_integer
-- is_integer: whether a text is a whole number that HINCRBY accepts: 7, but not 007.
local function is_integer(text)
  return text == "0" or string.find(text, "^-?[1-9]%d*$") ~= nil and #text < 18
end

--@define is_timestamp
-- is_timestamp: whether a score is a moment in ms since the epoch: not negative, before the year 10000
-- and, if `latest_ms` is given, before that.
local CALENDAR_END_MS = 253402300800000 -- the year 10000

local function is_timestamp(format_score, latest_ms)
  local ms = tonumber(format_score)
  return ms ~= nil and ms >= 0 and ms < math.min(CALENDAR_END_MS, latest_ms or CALENDAR_END_MS)
end

--@define is_token
-- is_token: whether a text is a sound fencing token: a number no more than ten years ahead of the
-- server's clock in µs. Up to there, adding to it is exact.
local AHEAD_US = 3660 * 86400000000

local function is_token(shard, text)
  return string.find(text, "^%d+$") ~= nil and tonumber(text) < shard.now_us + AHEAD_US
end

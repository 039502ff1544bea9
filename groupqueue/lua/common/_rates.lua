-- Enforce the rate limits of queues and groups.

--@define parse_rate
-- parse_rate: the interval in µs and the burst of a rate such as "6000000 1". Returns nil for a text
-- that is no rate, and for a burst that takes more than ten years to come back.
local MAX_REFILL_US = 3660 * 86400000000

local function parse_rate(text)
  local interval_us, burst = string.match(text, "^([1-9]%d*) ([1-9]%d*)$")
  interval_us, burst = tonumber(interval_us), tonumber(burst)
  if not interval_us or interval_us * burst > MAX_REFILL_US then return nil end
  return interval_us, burst
end

--@define get_rate
-- get_rate: how often messages of a group may be delivered, as a table of group, interval_us and burst:
-- one message per interval, and `burst` at once after a quiet time; nil for no limit. The empty name
-- stands for the whole queue. A sound rate that an operator has set, in `rates`, wins over the default.
-- Each shard has an equal part of the queue's rate.
--@include has_flag
--@include parse_rate
--@include try_read
local function get_rate(shard, group, default)
  local said = has_flag(shard, "rates") and redis.call("HGET", shard.prefix .. ":rates", group)
  if said == "none" then return nil end
  local interval_us, burst = parse_rate(said or default)
  if said and not interval_us then interval_us, burst = parse_rate(default) end
  if not interval_us then return nil end
  local layout = group == "" and try_read("GET", shard.prefix .. ":layout")
  if layout then
    local former = string.match(layout, " (%d+) %a+ing$") -- while groups are to move
    local shards = math.max(tonumber(string.match(layout, " (%d+)") or "1"), tonumber(former or "1"))
    interval_us, burst = interval_us * shards, math.max(1, math.floor(burst / shards))
  end
  return { group = group, interval_us = interval_us, burst = burst }
end

--@define get_allowance
-- allowance: how many messages a rate lets through now; if none, also the ms until the next may go.
-- Sets `rate.free_us`, the moment from which one may go.
-- This is the generic cell rate algorithm: `tat:<group>` begins with the theoretical arrival time of
-- the next message, in µs. The burst says how much earlier a message may come.
--@include try_read
--@include consume_rate
local MAX_ARRIVAL_US = 3660 * 86400000000 -- no rate takes longer; see parse_rate

local function get_allowance(shard, rate)
  local noted = try_read("GET", shard.prefix .. ":tat:" .. rate.group) or ""
  rate.arrival_us = math.max(tonumber(string.match(noted, "^%d+") or "0"), shard.now_us)
  if rate.arrival_us > shard.now_us + MAX_ARRIVAL_US then rate.arrival_us = shard.now_us end
  -- Messages that went through lead no further ahead, but the server's clock may have gone back since.
  local furthest_us = shard.now_us + rate.burst * rate.interval_us
  if rate.arrival_us > furthest_us then
    rate.arrival_us = furthest_us
    consume_rate(shard, rate, 0)
  end
  rate.free_us = rate.arrival_us - (rate.burst - 1) * rate.interval_us
  local spare_us = shard.now_us - rate.free_us
  if spare_us < 0 then return 0, math.ceil(-spare_us / 1000) end
  return math.floor(spare_us / rate.interval_us) + 1, 0
end

--@define consume_rate
-- consume_rate: note that `count` messages went through a rate; call `allowance` first.
--@include format_int
local function consume_rate(shard, rate, count)
  rate.arrival_us = rate.arrival_us + count * rate.interval_us
  rate.free_us = rate.arrival_us - (rate.burst - 1) * rate.interval_us
  redis.call("SET", shard.prefix .. ":tat:" .. rate.group,
    format_int(rate.arrival_us) .. " " .. format_int(rate.free_us),
    "PX", format_int(math.ceil((rate.arrival_us - shard.now_us) / 1000)))
end

--@define get_next_allowed_us
-- get_next_allowed_us: the moment from which a rate lets a group's next message go, in µs, as text; "" when the
-- rate has not been used lately. The empty name stands for the whole queue.
--@include try_read
local function get_next_allowed_us(shard, group)
  return string.match(try_read("GET", shard.prefix .. ":tat:" .. group) or "", " (%d+)$") or ""
end

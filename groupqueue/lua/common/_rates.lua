-- Enforce the rate limits of queues and groups.
--
-- This is the generic cell rate algorithm. A rate allows one message per `interval_us`, so each message advances
-- the rate's theoretical arrival time by one interval. A message may be delivered up to `burst - 1` intervals before
-- that time. `tat:<group>` stores "<arrival time> <earliest time of the next delivery>", both in µs.

-- Takes the place of a group name for the limit of the whole queue.
--@const WHOLE_QUEUE ""

--@define parse_rate
-- Parse a rate such as "6000000 1" into its interval (µs) and burst. Return nil if it is malformed or the
-- burst takes more than ten years to refill.
local MAX_REFILL_US = 3660 * 86400000000

local function parse_rate(text)
  local interval_us, burst = string.match(text, "^([1-9]%d*) ([1-9]%d*)$")
  interval_us = tonumber(interval_us)
  burst = tonumber(burst)
  if not interval_us or interval_us * burst > MAX_REFILL_US then return nil end
  return interval_us, burst
end

--@define get_rate
-- Return a group's rate limit, with the fields `group`, `interval_us` and `burst`, or nil if it has none. A valid
-- override in `rates` takes precedence over `default`. The rate of WHOLE_QUEUE is divided equally among the shards.
--@include has_flag
--@include parse_rate
--@include try_read
local function get_rate(shard, group, default)
  local override = has_flag(shard, "rates") and redis.call("HGET", shard.prefix .. ":rates", group)
  if override == "none" then return nil end -- An operator has lifted the limit.
  local interval_us, burst = parse_rate(override or default)
  if override and not interval_us then interval_us, burst = parse_rate(default) end
  if not interval_us then return nil end
  local layout = group == WHOLE_QUEUE and try_read("GET", shard.prefix .. ":layout")
  if layout then
    -- The layout is "<version> <shards>". During resharding, "<previous shards> <listing or moving>" follows.
    local current_shards = tonumber(string.match(layout, " (%d+)") or "1")
    local previous_shards = tonumber(string.match(layout, " (%d+) %a+ing$") or "1")
    local shards = math.max(current_shards, previous_shards) -- Both old and new shards deliver during resharding.
    interval_us = interval_us * shards
    burst = math.max(1, math.floor(burst / shards))
  end
  return { group = group, interval_us = interval_us, burst = burst }
end

--@define get_allowance
-- Return how many messages the rate limit allows now and, if none, the ms until it allows the next. Also set
-- `rate.arrival_us` and `rate.next_allowed_us`.
--@include try_read
--@include consume_rate
local MAX_ARRIVAL_US = 3660 * 86400000000 -- The longest valid refill time; see parse_rate.

local function get_allowance(shard, rate)
  local stored = try_read("GET", shard.prefix .. ":tat:" .. rate.group) or ""
  local stored_arrival_us = tonumber(string.match(stored, "^%d+") or "0")
  rate.arrival_us = math.max(stored_arrival_us, shard.now_us)
  local is_corrupt = rate.arrival_us > shard.now_us + MAX_ARRIVAL_US
  if is_corrupt then rate.arrival_us = shard.now_us end
  -- The arrival time can only exceed this bound if the server clock has moved backwards.
  local latest_us = shard.now_us + rate.burst * rate.interval_us
  if rate.arrival_us > latest_us then
    rate.arrival_us = latest_us
    consume_rate(shard, rate, 0) -- Store the correction.
  end
  rate.next_allowed_us = rate.arrival_us - (rate.burst - 1) * rate.interval_us
  local spare_us = shard.now_us - rate.next_allowed_us
  if spare_us < 0 then return 0, math.ceil(-spare_us / 1000) end
  return math.floor(spare_us / rate.interval_us) + 1, 0
end

--@define consume_rate
-- Charge `count` messages to a rate limit. Call get_allowance first.
--@include format_int
local function consume_rate(shard, rate, count)
  rate.arrival_us = rate.arrival_us + count * rate.interval_us
  rate.next_allowed_us = rate.arrival_us - (rate.burst - 1) * rate.interval_us
  local state = format_int(rate.arrival_us) .. " " .. format_int(rate.next_allowed_us)
  local ttl_ms = math.ceil((rate.arrival_us - shard.now_us) / 1000)
  redis.call("SET", shard.prefix .. ":tat:" .. rate.group, state, "PX", format_int(ttl_ms))
end

--@define refund_rates
-- Return leased messages that no handler will see to the rate limits of their queue and groups. Each refund has a
-- `group`, which may be a subgroup, and a `count` of messages. The other arguments are the default rates.
--@include get_parent_group
--@include get_rate
--@include get_allowance
--@include consume_rate
local function refund_rate(shard, name, count, default)
  local rate = get_rate(shard, name, default)
  if not rate then return end
  get_allowance(shard, rate) -- Loads `rate.arrival_us`.
  if rate.arrival_us - count * rate.interval_us > shard.now_us then
    consume_rate(shard, rate, -count)
  else
    redis.call("DEL", shard.prefix .. ":tat:" .. name) -- The whole burst is available again.
  end
end

local function refund_rates(shard, refunds, default_queue, default_group)
  local total = 0
  for _, refund in ipairs(refunds) do
    local group = get_parent_group(refund.group) or refund.group
    refund_rate(shard, group, refund.count, default_group)
    total = total + refund.count
  end
  if total > 0 then refund_rate(shard, WHOLE_QUEUE, total, default_queue) end
end

--@define get_next_allowed_us
-- Return when the rate limit allows a group's next message, as a string in µs, or "" if it has not been used
-- recently. `group` may be WHOLE_QUEUE.
--@include try_read
local function get_next_allowed_us(shard, group)
  return string.match(try_read("GET", shard.prefix .. ":tat:" .. group) or "", " (%d+)$") or ""
end

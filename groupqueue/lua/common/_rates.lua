-- Enforce the rate limits of queues and groups.
--
-- This is the generic cell rate algorithm. A rate allows one message per `interval_us`, so each message advances
-- the rate's theoretical arrival time by one interval. A message may be delivered up to `burst - 1` intervals before
-- that time. `tat:<group>` stores "<arrival time> <earliest time of the next delivery>", both in µs.

-- Takes the place of a group name for the limit of the whole queue.
--@const WHOLE_QUEUE ""
-- How much earlier than its parent a subgroup is due if it should get the next delivery; see get_deferral_ms.
--@const RETRY_LEAD_US 1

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

--@define get_deferral_ms
-- Return when a group or subgroup whose rate is used up is due again. Call get_allowance first.
--
-- A concurrent group and its subgroups wait for the same delivery, and the group wins a tie because its name sorts
-- first. A subgroup that should go first is therefore due RETRY_LEAD_US earlier. A first retry always goes first, as
-- there is at most one for each new message. Other subgroups can return indefinitely, so they only go first in half of
-- the rate's intervals.
--@include get_parent_group
--@include get_snooze_member
--@include try_read
local GOLDEN_RATIO = 1.618033988749895

-- Multiples of the golden ratio spread these intervals evenly, but without a period. With odd and even intervals, a
-- busy worker that claims in every second one would always serve the same side.
local function is_interval_for_retries(rate)
  local interval_number = math.floor(rate.next_allowed_us / rate.interval_us)
  return (interval_number * GOLDEN_RATIO) % 1 < 0.5
end

local function is_first_retry(shard, subgroup)
  if try_read("HGET", shard.prefix .. ":attempts", subgroup) ~= "1" then return false end
  -- A snooze doesn't count as an attempt.
  local id = string.sub(subgroup, -ID_LENGTH)
  return not try_read("ZSCORE", shard.prefix .. ":snoozed", get_snooze_member(shard, subgroup, id))
end

local function get_deferral_ms(shard, rate, group)
  local is_subgroup = get_parent_group(group) ~= nil
  local goes_first = is_subgroup and (is_interval_for_retries(rate) or is_first_retry(shard, group))
  local lead_us = goes_first and RETRY_LEAD_US or 0
  return (rate.next_allowed_us - lead_us) / 1000
end

--@define is_deferral
-- Return whether a ready-set score comes from get_deferral_ms. It then matches the rate's time to the microsecond,
-- which sets it apart from a backoff or a lease.
local function is_deferral(due_ms, next_allowed_us)
  local due_us = math.floor(due_ms * 1000 + 0.5)
  return due_us == next_allowed_us or due_us + RETRY_LEAD_US == next_allowed_us
end

-- Decide whether a group can be leased, and handle expired messages, damaged groups and clock changes.

--@define get_lease_limit
-- Return how many of a group's messages may be leased now, its rate limit if any, and its width if it is
-- concurrent. Only needed for queues with flags (see set_flag) or a group rate. An ineligible group is
-- deferred, and pending dead-lettering of the group happens here.
--@include format_score
--@include has_flag
--@include get_rate
--@include get_allowance
--@include dead_letter_remaining
--@include get_parent_group
--@include get_width
--@include acquire_slot
local MOVING_PAUSE_MS = 200

local function get_lease_limit(shard, request, group, tier)
  local parent = get_parent_group(group)
  if has_flag(shard, "moving") and redis.call("HEXISTS", shard.prefix .. ":moving", parent or group) == 1 then
    redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", format_score(shard.now + MOVING_PAUSE_MS), group)
    return 0
  end
  if has_flag(shard, "doomed") and dead_letter_remaining(shard, group, tier) then return 0 end
  local rate, limit = get_rate(shard, parent or group, request.group_rate), request.batch
  if rate then
    local allowed = get_allowance(shard, rate)
    if allowed == 0 then
      redis.call("ZADD", shard.prefix .. ":ready:" .. tier, "XX", format_score(rate.next_allowed_us / 1000), group)
      return 0
    end
    limit = math.min(limit, allowed)
  end
  if parent and not acquire_slot(shard, group, tier, parent) then return 0 end
  return limit, rate, not parent and get_width(shard, group)
end

--@define is_expired
-- Return whether a message has expired. Corrupt elements never expire, and holding messages do not expire before
-- they are due.
--@lazy is_holding
local function is_expired(shard, element)
  local expires = string.sub(element, EXPIRES_START, HEADER_LENGTH)
  if expires == NO_EXPIRY or #expires < TIMESTAMP_LENGTH or string.find(expires, "%D") then return false end
  return tonumber(expires) <= shard.now_ms and not is_holding(shard, element)
end

--@define drop_expired
-- Drop expired messages from the front of a group that is being claimed, then end its lease and requeue it.
-- Drop at least one and at most 100, within `shard.drop_budget`. Append each group and id to `shard.expired`.
--@include format_int
--@include increment
--@include format_score
--@include increment_stat
--@include is_expired
--@include get_parent_group
--@include clear_head_state
--@include end_leases
--@include record_removed
--@include record_changes
local DROP_CHUNK_SIZE = 100

local function drop_expired(shard, group, tier)
  local list, dropped, elements = shard.prefix .. ":q:" .. group, 0, {}
  local limit = math.max(1, math.min(DROP_CHUNK_SIZE, shard.drop_budget))
  shard.expired = shard.expired or {}
  while dropped < limit do
    local element = redis.call("LINDEX", list, 0)
    if not element or not is_expired(shard, element) then break end
    redis.call("LPOP", list)
    table.insert(shard.expired, get_parent_group(group) or group)
    table.insert(shard.expired, string.sub(element, 1, ID_LENGTH))
    dropped = dropped + 1
    elements[dropped] = element
  end
  record_removed(shard, group, elements, "expired")
  record_changes(shard, "F", elements)
  shard.drop_budget = shard.drop_budget - dropped
  clear_head_state(shard, { group })
  end_leases(shard, { { group, tier, format_score(shard.now), redis.call("LLEN", list) } })
  increment(shard.prefix .. ":backlog", tier, format_int(-dropped))
  increment_stat(shard, "expired", dropped)
end

--@define handle_damaged_group
-- Handle a due group that cannot be leased after a manual edit, so that workers do not spin on it. Remove it
-- if it has no messages (`element` is false). Defer it if its list has the wrong type (`element` is an error)
-- or its lock outlives its score.
--@include format_int
--@include clear_head_state
--@include keep_width_if_active
--@include release_slot
local function handle_damaged_group(shard, group, tier, element)
  local prefix = shard.prefix
  if not element then
    redis.call("ZREM", prefix .. ":ready:" .. tier, group)
    if not keep_width_if_active(shard, group) then redis.call("HDEL", prefix .. ":prio", group) end
    redis.call("HDEL", prefix .. ":holders", group)
    clear_head_state(shard, { group })
    release_slot(shard, group, 0)
    return
  end
  if type(element) == "table" then
    redis.call("HSET", prefix .. ":errors", group, "WRONGKEY " .. prefix .. ":q:" .. group .. " is not a list")
  end
  local ttl_ms = redis.call("PTTL", prefix .. ":lock:" .. group)
  redis.call("ZADD", prefix .. ":ready:" .. tier, "XX",
    format_int(shard.now_ms + 1 + (ttl_ms >= 0 and ttl_ms or 1000)), group)
end

--@define correct_clock_jump
-- Reschedule groups after the server clock has jumped backwards, through an adjustment or a failover. Called
-- while the last fencing token is more than one visibility timeout ahead of the clock. Groups that were due
-- up to ten minutes after the jump become due now, and leases keep their original duration.
--
-- `clock` stores "<last seen time in µs> <jump in ms> <tier> <min score> <max score>". The last three values
-- are the scan position, and the max score is 0 once the scan is complete. Each jump is therefore corrected
-- once, 1,000 groups per call, and a second jump is detected. The key expires when the clock catches up.
-- Invariants: paused groups are unchanged, and a holding head keeps its due time.
--@include format_int
--@include format_score
--@include apply_hold
--@include try_read
local SHORT_BACKOFF_MS = 600000
local MAX_CORRECTED = 1000

-- Return whether the group became due or its lease was shortened.
local function correct_group(shard, ready, group, due_ms, jump_ms)
  local lock = shard.prefix .. ":lock:" .. group
  local ttl_ms = redis.call("PTTL", lock)
  if ttl_ms < 0 then
    local due = apply_hold(shard, group, format_score(due_ms))
    redis.call("ZADD", ready, "XX", due, group)
    return tonumber(due) <= shard.now
  end
  ttl_ms = ttl_ms - jump_ms
  if ttl_ms <= 0 then return false end -- Claimed or renewed after the jump.
  redis.call("PEXPIRE", lock, format_int(ttl_ms))
  redis.call("ZADD", ready, "XX", format_int(shard.now_ms + ttl_ms), group)
  return true
end

-- Continue the scan. Return the tier and score range to resume from, or zeros when it is complete.
local function correct_ready_sets(shard, visibility_ms, jump_ms, tier, min_score, max_score)
  local remaining = MAX_CORRECTED
  while true do
    min_score = math.max(min_score, shard.now_ms + visibility_ms)
    local ready, has_moved = shard.prefix .. ":ready:" .. format_int(tier), false
    local entries = redis.call("ZRANGE", ready, format_int(min_score), format_int(max_score), "BYSCORE",
      "LIMIT", 0, remaining, "WITHSCORES")
    for index = 1, #entries, 2 do
      -- Preserve each group's waiting time and their relative order.
      local due = math.min(tonumber(entries[index + 1]) - jump_ms, shard.now - (#entries - index) / 2000)
      has_moved = correct_group(shard, ready, entries[index], due, jump_ms) or has_moved
    end
    if #entries == remaining * 2 then
      return tier, math.floor(entries[#entries]) + (has_moved and 0 or 1), max_score
    end
    remaining, tier, min_score = remaining - #entries / 2, tier - 1, 0
    if tier < 0 then return 0, 0, 0 end
  end
end

local function correct_clock_jump(shard, visibility_ms, last_token)
  local key = shard.prefix .. ":clock"
  local seen_us, jump_ms, tier, min_score, max_score =
    string.match(try_read("GET", key) or "", "^(%d+) (%d+) ([0-4]) (%d+) (%d+)$")
  seen_us, jump_ms, max_score = tonumber(seen_us) or last_token, tonumber(jump_ms) or 0, tonumber(max_score) or 0
  if seen_us > shard.now_us + visibility_ms * 1000 then
    -- Add 1 ms so that groups due just before the jump are due before now, in order across tiers.
    jump_ms = math.ceil((seen_us - shard.now_us) / 1000) + 1
    tier, min_score, max_score = 4, 0, math.max(max_score, math.floor(seen_us / 1000) + SHORT_BACKOFF_MS)
  end
  if max_score > 0 then
    tier, min_score, max_score =
      correct_ready_sets(shard, visibility_ms, jump_ms, tonumber(tier), tonumber(min_score), max_score)
  end
  redis.call("SET", key, string.format("%d %d %d %d %d", shard.now_us, jump_ms, tier, min_score, max_score),
    "PX", format_int(math.ceil((last_token - shard.now_us) / 1000)))
end

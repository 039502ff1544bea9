-- Retry a failed head ahead of other groups.

--@define retry_head
-- Make an unleased group or subgroup the first of its tier. A halt is lifted and resets the head's attempts.
--@include watch_head
--@include get_tier
--@include keep_first_failure
--@include clear_head_state
--@include get_parent_group
--@include apply_hold
--@include delete_pause
--@include offer_all_slots
--@include forget_slow_failure
local MIN_RETRY_SCORE = -0.999 -- The integrity check rejects lower scores; see is_valid_due_time.

-- Return a score that is due, and just below the first score of a ready set. The score 0 would also overtake the other
-- tiers, and report the message's age as the queue's lag.
local function get_front_score(shard, ready_key)
  local _, first_score = unpack(redis.call("ZRANGE", ready_key, "0", "0", "WITHSCORES"))
  local first_ms = tonumber(first_score) or shard.now
  local due_ms = math.min(first_ms, shard.now) - ONE_MICROSECOND
  return string.format("%.3f", math.max(MIN_RETRY_SCORE, due_ms)) -- format_score can't format a negative score.
end

local function retry_head(shard, group)
  watch_head(shard, group) -- Create a receipt, so that `message_status` can report the outcome.
  local ready_key = shard.prefix .. ":ready:" .. get_tier(shard, group)
  local deleted_record = delete_pause(shard, group) -- The halt or pause, if there was one.
  if deleted_record then
    keep_first_failure(shard, group)
    clear_head_state(shard, { group })
    offer_all_slots(shard, group)
  end
  forget_slow_failure(shard, group)
  local parent = get_parent_group(group)
  -- A subgroup requests a slot when it is next claimed.
  if parent then redis.call("ZADD", shard.prefix .. ":places:" .. parent, "XX", SLOT_NONE, group) end
  -- A head that was published with `hold` still waits for its due time.
  local due = apply_hold(shard, group, get_front_score(shard, ready_key))
  redis.call("ZADD", ready_key, "XX", due, group)
end

--@define offer_all_slots
-- Offer each slot of a concurrent group after a pause or halt, during which no slots were offered.
--@include get_width
--@include offer_slot
local function offer_all_slots(shard, group)
  local width = get_width(shard, group)
  if not width then return end
  for _ = 1, width do
    local had_waiting_subgroup = offer_slot(shard, group)
    if not had_waiting_subgroup then break end
  end
end

--@define is_halted_group
-- Return whether a group or subgroup is halted.
--@include is_halt_record
local function is_halted_group(shard, group)
  local record = redis.call("HGET", shard.prefix .. ":paused", group) or ""
  return is_halt_record(record)
end

-- Retry a failed head ahead of other groups.

--@define retry_head
-- Make an unleased group or subgroup the first of its tier. A halt is lifted and resets the head's attempts.
-- The score is just below the current first one rather than 0, which would also overtake the other tiers and
-- report the message's age as the queue's lag.
--@include watch_head
--@include get_tier
--@include clear_head_state
--@include get_parent_group
--@include get_width
--@include offer_slot
--@include apply_hold
--@include delete_pause
local function retry_head(shard, group)
  watch_head(shard, group)
  local prefix, parent = shard.prefix, get_parent_group(group)
  local ready = prefix .. ":ready:" .. get_tier(shard, group)
  if delete_pause(shard, group) then
    clear_head_state(shard, { group })
    for _ = 1, get_width(shard, group) or 0 do
      if not offer_slot(shard, group) then break end
    end
  end
  if parent then redis.call("ZADD", prefix .. ":places:" .. parent, "XX", "0", group) end
  local first_ms = tonumber(redis.call("ZRANGE", ready, "0", "0", "WITHSCORES")[2] or "") or shard.now
  local due = string.format("%.3f", math.max(-0.999, math.min(first_ms, shard.now) - 0.001))
  redis.call("ZADD", ready, "XX", apply_hold(shard, group, due), group)
end

--@define is_halted_group
-- Return whether a group or subgroup is halted.
local function is_halted_group(shard, group)
  return string.sub(redis.call("HGET", shard.prefix .. ":paused", group) or "", 1, 6) == "halted"
end

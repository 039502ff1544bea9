-- Remove tasks that were cancelled while they were leased.
--
-- Invariant: unless it is acknowledged, declined or purged, such a task leaves its group as cancelled. It is never
-- delivered again, and never expires, halts its group, is superseded or becomes a dead letter.

--@define is_cancelled
-- Return whether `cancel_message` has marked an element.
local function is_cancelled(element)
  return string.sub(element, EXPIRES_START, HEADER_LENGTH) == CANCELLED_EXPIRY
end

--@define record_cancelled
-- Record a cancelled task in its result and in a durable queue's journal. Also append its group and id to
-- `shard.cancelled`, for the reply of `fetch`. For `state`, see mark_cancelled.
-- The caller removes the element, counts it and adds it to the history.
--@include get_parent_group
--@include record_changes
--@include mark_cancelled
local function record_cancelled(shard, group, element, state)
  local id = string.sub(element, 1, ID_LENGTH)
  record_changes(shard, CHANGE_FINISHED, { element })
  mark_cancelled(shard, id, state)
  shard.cancelled = shard.cancelled or {}
  table.insert(shard.cancelled, get_parent_group(group) or group)
  table.insert(shard.cancelled, id)
end

--@define drop_cancelled
-- If a group's head is cancelled, remove it, end any lease and requeue the group. Return whether it was cancelled.
--@include increment
--@include increment_stat
--@include format_score
--@include is_cancelled
--@include record_cancelled
--@include record_removed
--@include clear_head_state
--@include end_leases
local function drop_cancelled(shard, group, tier)
  local list = shard.prefix .. ":q:" .. group
  local head = redis.call("LINDEX", list, "0")
  if not head or not is_cancelled(head) then return false end
  record_removed(shard, group, { head }, "cancelled")
  record_cancelled(shard, group, head, "ended")
  redis.call("LPOP", list)
  clear_head_state(shard, { group })
  local remaining = redis.call("LLEN", list)
  end_leases(shard, { { group, tier, format_score(shard.now), remaining } })
  increment(shard.prefix .. ":backlog", tier, "-1")
  increment_stat(shard, "cancelled", 1)
  return true
end

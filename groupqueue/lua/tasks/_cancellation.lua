-- Remove tasks that were cancelled while they were leased.
--
-- Invariant: unless it is acknowledged, declined or purged, such a task leaves its group through record_cancelled: as
-- handled if its success is stored, and otherwise as cancelled. It is never delivered again, and never expires, halts
-- its group, is superseded or becomes a dead letter.

--@define is_cancelled
-- Return whether `cancel_message` has marked an element.
local function is_cancelled(element)
  return string.sub(element, EXPIRES_START, HEADER_LENGTH) == CANCELLED_EXPIRY
end

--@define get_cancelled_outcome
-- Return the outcome of a marked task that leaves its group without an ack, and the counter in `stats` for it.
--@include has_task_succeeded
local function get_cancelled_outcome(shard, id)
  if has_task_succeeded(shard, id) then return "handled", "acked" end
  return "cancelled", "cancelled"
end

--@define forget_start
-- Remove the start that `cancel_message` has recorded for a lease, if it turns out that no handler has seen the task.
--@include try_read
--@include is_cancelled
local function forget_start(shard, element, token)
  if not is_cancelled(element) then return end
  local key = shard.prefix .. ":result:" .. string.sub(element, 1, ID_LENGTH)
  local last_entry = try_read("LINDEX", key, "-1") or ""
  if string.match(last_entry, "^(%d+) RUNNING ") == token then redis.call("LREM", key, "-1", last_entry) end
end

--@define record_cancelled
-- Record the removal of a cancelled task in the history, its receipt, its result, the counters and a durable queue's
-- journal. Also append its group and id to `shard.cancelled`, for the reply of `fetch`. The caller removes the element.
-- `options` has these fields:
--   state        see mark_cancelled
--   is_behind    optional: see record_removed
--   has_history  optional: the worker has sent a history entry for a cancellation. Return whether that entry applies.
--@include try_read
--@include increment_stat
--@include get_parent_group
--@include get_cancelled_outcome
--@include write_receipts
--@include record_removed
--@include record_changes
--@include mark_cancelled
--@include forget_redrives
local function record_cancelled(shard, group, element, options)
  local id = string.sub(element, 1, ID_LENGTH)
  local outcome, counter = get_cancelled_outcome(shard, id)
  local is_entry_valid = options.has_history and outcome == "cancelled"
  if not is_entry_valid then
    record_removed(shard, group, { element }, outcome, options.is_behind)
  elseif try_read("GET", shard.prefix .. ":watched") then
    write_receipts(shard, { element }, outcome)
  end
  increment_stat(shard, counter, 1)
  record_changes(shard, CHANGE_FINISHED, { element })
  if outcome == "cancelled" then
    local was_unstarted = try_read("HGET", shard.prefix .. ":task:" .. id, "cancel") == "removed"
    if not was_unstarted then mark_cancelled(shard, id, options.state) end
    forget_redrives(shard, { id })
  end
  shard.cancelled = shard.cancelled or {}
  table.insert(shard.cancelled, get_parent_group(group) or group)
  table.insert(shard.cancelled, id)
  return is_entry_valid
end

--@define drop_cancelled
-- If a group's head is cancelled, remove it, end any lease and requeue the group. Return whether it was cancelled.
--@include increment
--@include format_score
--@include is_cancelled
--@include record_cancelled
--@include clear_head_state
--@include end_leases
local function drop_cancelled(shard, group, tier)
  local list = shard.prefix .. ":q:" .. group
  local head = redis.call("LINDEX", list, "0")
  if not head or not is_cancelled(head) then return false end
  record_cancelled(shard, group, head, { state = "ended" })
  redis.call("LPOP", list)
  clear_head_state(shard, { group })
  local remaining = redis.call("LLEN", list)
  end_leases(shard, { { group, tier, format_score(shard.now), remaining } })
  increment(shard.prefix .. ":backlog", tier, "-1")
  return true
end

-- Decide whether a task has finished, so that its result can be deleted before it expires.
--
-- A task can have two keys; see tasks/_results.lua and tasks/_links.lua:
--   result:<id>  its record: a list of its group, its body and an entry for each status change
--   task:<id>    a hash with its `group` and any of these: the `token` of its last progress report, the time when it
--                was `cancelled`, `merged` if it has superseded other calls, or a `link` to the task that runs instead
-- An id is kept while a durable queue still has the message's database row.

--@define open_results
-- Create the shard context that read_finished_task needs.
--@include open_shard
--@include try_read
--@include load_move
--@include reset_read_budget
local MAX_HOPS_PER_CALL = 10000

local function open_results(prefix)
  local shard = open_shard(prefix, { "paused", "scheduled" })
  load_move(shard, try_read("GET", prefix .. ":layout")) -- Sets `shard.move` during resharding.
  reset_read_budget(shard)
  shard.final_targets = {} -- The cache of find_final_target.
  shard.hops_left = MAX_HOPS_PER_CALL -- How many more links find_final_target may follow.
  shard.fronts = {} -- The cache of read_front.
  return shard
end

--@define get_id_time_ms
-- Return when an id was generated, which its first 12 hex digits encode; see core/identifiers.py.
local function get_id_time_ms(id)
  return tonumber("0x" .. string.sub(id, 1, 12))
end

--@define read_last_change
-- Return {id, group, status, at_ms, has_cancellation} for a task's last recorded change, or nil if there is nothing to
-- delete. The status is that of its last entry, "CANCELLED", "UNSTARTED" if its record has no entry, or "UNRECORDED" if
-- it has run without a record.
--@include try_read
--@include get_id_time_ms

-- Return {group, status, at_ms} from a task's record, which has `length` items.
local function read_recorded_change(record_key, id, length)
  local group = redis.call("LINDEX", record_key, "0")
  local has_entries = length >= TASK_RECORD_FIRST_ENTRY
  if not has_entries then return { group = group, status = "UNSTARTED", at_ms = get_id_time_ms(id) } end
  local last_entry = redis.call("LINDEX", record_key, "-1") -- "<token> <status> <ms> <detail>"
  local status, at_ms = string.match(last_entry, "^%d+ (%u+) (%d+) ")
  return { group = group, status = status, at_ms = tonumber(at_ms) }
end

-- Return {group, status, at_ms} for a task without a record, given fields of its `task:<id>`. The progress of a task
-- and the mark of a merged task can both outlive its record. Return nil if there is neither.
local function infer_unrecorded_change(id, group, progress_token, is_merged)
  local claimed_us = tonumber(progress_token) -- A token is the time of its claim.
  if claimed_us then return { group = group, status = "UNRECORDED", at_ms = math.floor(claimed_us / 1000) } end
  if is_merged then return { group = group, status = "UNRECORDED", at_ms = get_id_time_ms(id) } end
  return nil
end

local function read_last_change(shard, id)
  local record_key = shard.prefix .. ":result:" .. id
  local length = try_read("LLEN", record_key)
  local fields = try_read("HMGET", shard.prefix .. ":task:" .. id, "group", "token", "cancelled", "merged")
  if not length or not fields then return nil end -- A key has the wrong type.
  local group, progress_token, cancelled_ms, is_merged = unpack(fields)

  local task
  if length > 0 then
    task = read_recorded_change(record_key, id, length)
  elseif cancelled_ms then
    return nil -- Only the cancellation is left, and it must be kept.
  else
    task = infer_unrecorded_change(id, group, progress_token, is_merged)
  end
  if not task then return nil end
  if not task.group or not task.at_ms then return nil end -- The data is incomplete.

  task.id = id
  task.has_cancellation = cancelled_ms ~= false
  -- A running task can still succeed after it has been asked to stop.
  if task.has_cancellation and task.status ~= "SUCCESSFUL" then
    task.status = "CANCELLED"
    task.at_ms = math.max(task.at_ms, tonumber(cancelled_ms) or 0)
  end
  return task
end

--@define may_be_queued
-- Return whether a task's message may still be scheduled or in its group. If in doubt, return true.
--@include try_read
--@include get_lease_name
--@include get_batch_size
--@include read_window

-- Describe a group's "front": the first messages, as far as read_window reads them. Many tasks of one call may share a
-- group, so the result is cached.
local function read_front(shard, group)
  if shard.fronts[group] then return shard.fronts[group] end
  local headers, is_complete = read_window(shard, group)
  local front = {
    ids = {},
    is_complete = is_complete, -- Whether the front is the whole group.
    covers_lease = #headers >= get_batch_size(shard, group), -- Whether it includes every leased message.
  }
  for _, header in ipairs(headers) do
    local id = string.sub(header, 1, ID_LENGTH)
    front.ids[id] = true
    front.last_id = id
  end
  shard.fronts[group] = front
  return front
end

-- Return whether a task that isn't in its group's front may be in the unread rest of the group.
local function may_be_behind_front(shard, task, front)
  if front.is_complete then return false end
  if not front.covers_lease then return true end -- It may have run in a batch that isn't settled yet.
  if task.status == "RUNNING" or task.status == "READY" then return true end -- Its record says that it is unfinished.
  -- A delayed message joins its group behind newer messages, and so may a redriven message.
  if task.status == "UNSTARTED" then return true end
  if redis.call("EXISTS", shard.prefix .. ":redriven:" .. task.id) == 1 then return true end
  -- The task has been at the front, so it can only be further back if redriven messages fill the whole front.
  return redis.call("EXISTS", shard.prefix .. ":redriven:" .. front.last_id) == 1
end

local function may_be_queued(shard, task)
  local prefix = shard.prefix
  if shard.size.scheduled > 0 and redis.call("ZSCORE", prefix .. ":scheduled", task.id) then return true end
  local group = get_lease_name(shard, task.group, task.id)
  local head = try_read("LINDEX", prefix .. ":q:" .. group, "0")
  if not head then return false end
  local head_id = string.sub(head, 1, ID_LENGTH)
  if head_id == task.id then return true end
  -- The next two cases save reading the group. A task behind the head can only have succeeded in a batch lease.
  if task.status == "SUCCESSFUL" and redis.call("EXISTS", prefix .. ":batch:" .. group) == 0 then return false end
  -- Ids sort by time, so an unstarted task that is newer than the head is probably waiting behind it.
  if task.status == "UNSTARTED" and task.id > head_id then return true end

  local front = read_front(shard, group)
  if front.ids[task.id] then return true end
  return may_be_behind_front(shard, task, front)
end

--@define find_final_target
-- Return the id at the end of an id's links, or nil if the call has followed too many. Each link is read once per call,
-- because a coalescing task that keeps failing builds one long chain.
--@include try_read
local function find_final_target(shard, id)
  local cache = shard.final_targets
  local visited = {}
  local current_id = id
  while not cache[current_id] do
    local next_id = try_read("HGET", shard.prefix .. ":task:" .. current_id, "link")
    if not next_id then break end
    if shard.hops_left == 0 then return nil end
    shard.hops_left = shard.hops_left - 1
    table.insert(visited, current_id)
    current_id = next_id
  end
  local target_id = cache[current_id] or current_id
  for _, link_id in ipairs(visited) do cache[link_id] = target_id end
  return target_id
end

--@define read_finished_task
-- Describe a task that has finished and hasn't changed since `cutoff_ms`; return nil for any other task. `id` may be a
-- link: a duplicate or superseded call, which finishes with its target, the task that runs in its place.
--   at_ms             the time of the last change
--   has_cancellation  whether `task:<id>` must be kept
--   outbox_id         if set, this task never started. It was purged or has expired, unless it is still in the
--                     outbox, which the caller must check.
--@include is_kept
--@include find_kept_group
--@include find_final_target
--@include get_id_time_ms
--@include read_last_change
--@include may_be_queued
local function has_finished(shard, task)
  if task.status == "SUCCESSFUL" then
    -- Wait until a durable queue has deleted the task's row. With a row but no result, the task would read as READY.
    if is_kept(shard, task.id) then return false end
  elseif shard.move then
    return false -- Its message may be in another shard.
  end
  return not may_be_queued(shard, task)
end

-- Return whether a link's target has finished, given that it has no record.
local function has_unrecorded_target_finished(shard, link_id, target_id)
  local kept_group = find_kept_group(shard, target_id)
  -- A kept id belongs to a dead letter, or to a message anywhere in its group, so search as for an unstarted task.
  if kept_group then return has_finished(shard, { id = target_id, group = kept_group, status = "UNSTARTED" }) end
  local group = redis.call("HGET", shard.prefix .. ":task:" .. link_id, "group") or target_id
  return has_finished(shard, { id = target_id, group = group, status = "UNRECORDED" })
end

-- Return the result of read_finished_task, given that of read_last_change.
local function describe_if_finished(shard, task, cutoff_ms)
  if task.at_ms > cutoff_ms or not has_finished(shard, task) then return nil end
  local finished = { at_ms = task.at_ms, has_cancellation = task.has_cancellation }
  if task.status == "UNSTARTED" then finished.outbox_id = task.id end
  return finished
end

-- Return the result of read_finished_task for a link. Both the link and its target must be unchanged since the cutoff.
-- Any `outbox_id` is the target's id, because only the target can still run.
local function read_finished_link(shard, link_id, target_id, cutoff_ms)
  local created_ms = get_id_time_ms(link_id)
  if created_ms > cutoff_ms then return nil end
  local target = read_last_change(shard, target_id)
  if not target then
    if not has_unrecorded_target_finished(shard, link_id, target_id) then return nil end
    -- Without a record, nothing shows that the target ever left the outbox.
    return { at_ms = created_ms, outbox_id = target_id }
  end
  local finished = describe_if_finished(shard, target, cutoff_ms)
  if not finished then return nil end
  -- Any cancellation is stored with the target, so the link's own key need not be kept.
  return { at_ms = math.max(finished.at_ms, created_ms), outbox_id = finished.outbox_id }
end

local function read_finished_task(shard, id, cutoff_ms)
  local target_id = find_final_target(shard, id)
  if not target_id then return nil end
  if target_id ~= id then return read_finished_link(shard, id, target_id, cutoff_ms) end
  local task = read_last_change(shard, id)
  if not task then return nil end
  return describe_if_finished(shard, task, cutoff_ms)
end

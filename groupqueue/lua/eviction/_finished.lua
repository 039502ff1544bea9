-- Decide whether a task has finished, so that its result can be deleted before it expires.

--@define open_results
-- Create the shard context that read_finished_task needs.
--@include open_shard
--@include try_read
--@include load_move
--@include reset_read_budget
local function open_results(prefix)
  local shard = open_shard(prefix, { "paused", "scheduled" })
  load_move(shard, try_read("GET", prefix .. ":layout"))
  reset_read_budget(shard)
  return shard
end

--@define get_id_time_ms
-- Return when an id was generated; see core/identifiers.py.
local function get_id_time_ms(id)
  return tonumber("0x" .. string.sub(id, 1, 12))
end

--@define read_last_change
-- Return {id, group, status, at_ms, has_cancellation} for a task's last recorded change, or nil if there is nothing to
-- delete. The status is that of its last entry, "CANCELLED", or "UNSTARTED" if it has no entry.
--@include try_read
--@include get_id_time_ms
local function read_last_change(shard, id)
  local key = shard.prefix .. ":result:" .. id
  local length = try_read("LLEN", key)
  local state = try_read("HMGET", shard.prefix .. ":task:" .. id, "group", "token", "cancelled")
  if not length or not state then return nil end
  local reported_group, reported_token, cancelled_ms = unpack(state)
  local task = { id = id, group = redis.call("LINDEX", key, "0"), has_cancellation = cancelled_ms ~= false }
  if length == 0 then
    -- Progress can outlive the result. A token is the claim's time in µs.
    if task.has_cancellation or not tonumber(reported_token) then return nil end
    task.group = reported_group
    task.status = "RUNNING"
    task.at_ms = math.floor(tonumber(reported_token) / 1000)
  elseif length > 2 then
    local status, at_ms = string.match(redis.call("LINDEX", key, "-1"), "^%d+ (%u+) (%d+) ")
    task.status = status
    task.at_ms = tonumber(at_ms)
  else
    task.status = "UNSTARTED"
    task.at_ms = get_id_time_ms(id)
  end
  if not task.group or not task.at_ms then return nil end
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
--@include read_window
local function may_be_queued(shard, task)
  local prefix = shard.prefix
  if shard.size.scheduled > 0 and redis.call("ZSCORE", prefix .. ":scheduled", task.id) then return true end
  local group = get_lease_name(shard, task.group, task.id)
  local head = try_read("LINDEX", prefix .. ":q:" .. group, "0")
  if not head then return false end
  local head_id = string.sub(head, 1, ID_LENGTH)
  if head_id == task.id then return true end
  -- Only a batch lease runs the messages behind the head.
  if task.status == "SUCCESSFUL" and redis.call("EXISTS", prefix .. ":batch:" .. group) == 0 then return false end
  -- Ids sort by time. This saves a search for each task of a backlog.
  if task.status == "UNSTARTED" and task.id > head_id then return true end

  local headers, is_complete = read_window(shard, group)
  local last_id = ""
  for _, header in ipairs(headers) do
    last_id = string.sub(header, 1, ID_LENGTH)
    if last_id == task.id then return true end
  end
  if is_complete then return false end
  -- A delayed message joins its group behind newer ones, and so may a redriven one.
  if task.status == "UNSTARTED" or redis.call("EXISTS", prefix .. ":redriven:" .. task.id) == 1 then return true end
  -- The task has been at the front, so only redriven messages can be ahead of it.
  return last_id == "" or redis.call("EXISTS", prefix .. ":redriven:" .. last_id) == 1
end

--@define read_finished_task
-- Return nil unless a task has finished, and last changed by `cutoff_ms`. A link finishes with its target. Otherwise:
--   at_ms             the time of the last change
--   has_cancellation  whether `task:<id>` must be kept
--   outbox_id         if set, this task never started. It was purged or has expired, unless it is still in the
--                     outbox, which the caller must check.
--@include is_kept
--@include follow_links
--@include is_link_finished
--@include get_id_time_ms
--@include read_last_change
--@include may_be_queued
local function has_finished(shard, task)
  if task.status == "SUCCESSFUL" then
    -- A task that has a row but no result reads as READY.
    if is_kept(shard, task.id) then return false end
  elseif shard.move then
    return false -- Its message may be in another shard.
  end
  return not may_be_queued(shard, task)
end

local function read_finished_task(shard, id, cutoff_ms)
  local target_id = follow_links(shard, id).id
  local is_link = target_id ~= id
  local link_ms = is_link and get_id_time_ms(id) or 0
  if link_ms > cutoff_ms then return nil end
  local task = read_last_change(shard, target_id)
  if not task then
    if not is_link or shard.move or not is_link_finished(shard, id) then return nil end
    return { at_ms = link_ms, outbox_id = target_id }
  end
  if task.at_ms > cutoff_ms or not has_finished(shard, task) then return nil end
  return {
    at_ms = math.max(task.at_ms, link_ms),
    has_cancellation = task.has_cancellation and not is_link,
    outbox_id = task.status == "UNSTARTED" and target_id,
  }
end

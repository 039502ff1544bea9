-- Decide whether a task has finished, so that its result can be deleted before it expires.

--@define open_results
-- Create the shard context that read_finished_task needs.
--@include open_shard
--@include try_read
--@include load_move
--@include reset_read_budget
local MAX_HOPS_PER_CALL = 10000

local function open_results(prefix)
  local shard = open_shard(prefix, { "paused", "scheduled" })
  load_move(shard, try_read("GET", prefix .. ":layout"))
  reset_read_budget(shard)
  shard.final_targets = {}
  shard.hops_left = MAX_HOPS_PER_CALL
  shard.fronts = {}
  return shard
end

--@define get_id_time_ms
-- Return when an id was generated; see core/identifiers.py.
local function get_id_time_ms(id)
  return tonumber("0x" .. string.sub(id, 1, 12))
end

--@define read_last_change
-- Return {id, group, status, at_ms, has_cancellation} for a task's last recorded change, or nil if there is nothing to
-- delete. The status is that of its last entry, "CANCELLED", "UNSTARTED" if its record has no entry, or "UNRECORDED" if
-- it has run without a record.
--@include try_read
--@include get_id_time_ms
local function read_last_change(shard, id)
  local key = shard.prefix .. ":result:" .. id
  local length = try_read("LLEN", key)
  local state = try_read("HMGET", shard.prefix .. ":task:" .. id, "group", "token", "cancelled", "merged")
  if not length or not state then return nil end
  local reported_group, reported_token, cancelled_ms, is_merged = unpack(state)
  local task = { id = id, group = redis.call("LINDEX", key, "0"), has_cancellation = cancelled_ms ~= false }
  if length == 0 then
    -- Progress and the mark of a merged task can outlive the result.
    if task.has_cancellation then return nil end
    task.group = reported_group
    task.status = "UNRECORDED"
    if tonumber(reported_token) then
      task.at_ms = math.floor(tonumber(reported_token) / 1000) -- A token is the claim's time in µs.
    elseif is_merged then
      task.at_ms = get_id_time_ms(id)
    end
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
--@include get_batch_size
--@include read_window

-- Describe the first messages of a group. Many tasks of one call may share it, so the result is cached.
local function read_front(shard, group)
  if not shard.fronts[group] then
    local headers, is_complete = read_window(shard, group)
    local front = { ids = {}, is_complete = is_complete, covers_lease = #headers >= get_batch_size(shard, group) }
    for _, header in ipairs(headers) do
      front.last_id = string.sub(header, 1, ID_LENGTH)
      front.ids[front.last_id] = true
    end
    shard.fronts[group] = front
  end
  return shard.fronts[group]
end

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

  local front = read_front(shard, group)
  if front.ids[task.id] then return true end
  if front.is_complete then return false end
  if not front.covers_lease or task.status == "RUNNING" or task.status == "READY" then return true end
  -- A delayed message joins its group behind newer ones, and so may a redriven one.
  if task.status == "UNSTARTED" or redis.call("EXISTS", prefix .. ":redriven:" .. task.id) == 1 then return true end
  -- The task has been at the front, so only redriven messages can be ahead of it.
  return redis.call("EXISTS", prefix .. ":redriven:" .. front.last_id) == 1
end

--@define find_final_target
-- Return the id at the end of an id's links, or nil if the call has followed too many. Each link is read once per call,
-- because a coalescing task that keeps failing builds one long chain.
--@include try_read
local function find_final_target(shard, id)
  local visited = {}
  local targets = shard.final_targets
  while not targets[id] do
    local link = try_read("HGET", shard.prefix .. ":task:" .. id, "link")
    if not link then break end
    if shard.hops_left == 0 then return nil end
    shard.hops_left = shard.hops_left - 1
    table.insert(visited, id)
    id = link
  end
  local target_id = targets[id] or id
  for _, link_id in ipairs(visited) do targets[link_id] = target_id end
  return target_id
end

--@define read_finished_task
-- Return nil unless a task has finished, and last changed by `cutoff_ms`. A link finishes with its target. Otherwise:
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
    -- A task that has a row but no result reads as READY.
    if is_kept(shard, task.id) then return false end
  elseif shard.move then
    return false -- Its message may be in another shard.
  end
  return not may_be_queued(shard, task)
end

-- Return whether a link's target has finished, given that it has no record.
local function has_target_finished(shard, link_id, target_id)
  local kept_group = find_kept_group(shard, target_id)
  -- A kept id belongs to a dead letter, or to a message anywhere in its group.
  if kept_group then return has_finished(shard, { id = target_id, group = kept_group, status = "UNSTARTED" }) end
  local group = redis.call("HGET", shard.prefix .. ":task:" .. link_id, "group") or target_id
  return has_finished(shard, { id = target_id, group = group, status = "UNRECORDED" })
end

local function read_finished_task(shard, id, cutoff_ms)
  local target_id = find_final_target(shard, id)
  if not target_id then return nil end
  local is_link = target_id ~= id
  local link_ms = is_link and get_id_time_ms(id) or 0
  if link_ms > cutoff_ms then return nil end
  local task = read_last_change(shard, target_id)
  if not task then
    if not is_link or not has_target_finished(shard, id, target_id) then return nil end
    return { at_ms = link_ms, outbox_id = target_id }
  end
  if task.at_ms > cutoff_ms or not has_finished(shard, task) then return nil end
  return {
    at_ms = math.max(task.at_ms, link_ms),
    has_cancellation = task.has_cancellation and not is_link,
    outbox_id = task.status == "UNSTARTED" and target_id,
  }
end

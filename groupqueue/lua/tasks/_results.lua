-- Read and write stored task results.
--
-- A task's record is the list `result:<id>`: its group, its message body, and one entry for each status change. An
-- entry is "<token> <status> <time in ms> <detail>", where the token identifies the attempt.
--@const TASK_RECORD_GROUP 1
--@const TASK_RECORD_BODY 2
--@const TASK_RECORD_FIRST_ENTRY 3

-- `task:<id>` is kept for at least this long, because a task may run for longer than its result is kept.
--@const MIN_TASK_TTL_MS 86400000
-- How long the record of an unfinished task is kept. Must match PENDING_RESULT_RETENTION_SECONDS.
--@const PENDING_TASK_TTL_MS 2592000000

--@define is_task_head
-- Return whether a task is the head of its group or subgroup.
--@include try_read
--@include get_lease_name
local function is_task_head(shard, group, id)
  local head = try_read("LINDEX", shard.prefix .. ":q:" .. get_lease_name(shard, group, id), "0")
  return string.sub(head or "", 1, ID_LENGTH) == id
end

--@define find_kept_group
-- Return the group of a message whose database row a durable queue still keeps, or nil; see durable/_kept.lua.
--@include try_read
--@include read_durable
--@include parse_kept
local function find_kept_group(shard, id)
  local durable = read_durable(shard)
  if not durable then return nil end
  for _, database in ipairs(durable.databases) do
    local kept = try_read("HGET", shard.prefix .. ":kept:" .. database, id)
    if kept then
      local _, group = parse_kept(id, kept)
      return group
    end
  end
  return nil
end

--@define read_task_record
-- Return a task's record: its group, its message body and up to 100 status entries; see `record_task`. To tolerate a
-- wrong type, pass try_read as `read_key`.
--@include read
local function read_task_record(shard, id, read_key)
  read_key = read_key or read
  return read_key("LRANGE", shard.prefix .. ":result:" .. id, "0", "101")
end

--@define create_task_record
-- Create the record of a newly published task, unless a worker has already done so.
--@lazy mark_for_migration
local function create_task_record(shard, id, group, body, ttl_ms)
  local key = shard.prefix .. ":result:" .. id
  if redis.call("EXISTS", key) == 1 then return end
  if shard.move then mark_for_migration(shard, group, "key result:" .. id) end
  redis.call("RPUSH", key, group, body)
  redis.call("PEXPIRE", key, ttl_ms)
end

--@define keep_task_record
-- Extend the TTL of a failed task's record, because the task may run again. If the message isn't a task, it has no
-- record, and nothing happens.
--@include format_int
local function keep_task_record(shard, id)
  redis.call("PEXPIRE", shard.prefix .. ":result:" .. id, format_int(PENDING_TASK_TTL_MS), "GT")
end

--@define mark_cancelled
-- Record a cancellation in an existing `task:<id>`: the field `cancelled` gets the time, and `cancel` gets `state`:
--   asked    the task is leased, and has been asked to stop
--   stopped  it has stopped by raising TaskCancelled
--   ended    its lease has ended in another way, so it may have taken effect
--   removed  it wasn't leased, or couldn't start under its lease
--@include format_int
local function mark_cancelled(shard, id, state)
  local key = shard.prefix .. ":task:" .. id
  -- The caller has already written, so a wrong type must not raise an error. tonumber turns the error reply into nil.
  local retention_ms = tonumber(redis.pcall("HGET", key, "retention"))
  if not retention_ms then return end -- `cancel_message` sets this field first, if the message is a task.
  redis.call("HSET", key, "cancel", state, "cancelled", format_int(shard.now_ms))
  -- The mark is what frees the task's dedup key, so it must outlast that key. Nothing else may shorten its TTL.
  local dedup_ms = tonumber(redis.call("HGET", key, "dedup")) or 0
  redis.call("PEXPIRE", key, format_int(math.max(retention_ms, dedup_ms, MIN_TASK_TTL_MS)))
  -- The retention of the result starts when the task ends.
  local has_ended = state ~= "asked"
  local are_results_stored = retention_ms > 0
  if has_ended and are_results_stored then
    redis.call("PEXPIRE", shard.prefix .. ":result:" .. id, format_int(retention_ms))
  end
end

--@define format_start_entry
-- Return the RUNNING entry for a lease whose worker did not record one. A token is the claim's time in µs.
--@include format_int
local function format_start_entry(shard, token, holder, at_ms)
  at_ms = at_ms or math.min(shard.now_ms, math.floor(tonumber(token) / 1000))
  return token .. " RUNNING " .. format_int(at_ms) .. " " .. (holder or "unknown")
end

--@define has_task_succeeded
-- Return whether the last entry of a task's record is a success.
--@include try_read
local function has_task_succeeded(shard, id)
  local last_entry = try_read("LINDEX", shard.prefix .. ":result:" .. id, "-1") or ""
  return string.find(last_entry, "^%d+ SUCCESSFUL ") ~= nil
end

--@define lacks_start_entry
-- Return whether a leased head's `record` lacks the start of the attempt. To save a round trip, workers record a first
-- delivery only when it ends.
--@include try_read
local function lacks_start_entry(shard, group, record, token)
  local deliveries = try_read("HGET", shard.prefix .. ":attempts", group) or "1"
  if deliveries ~= "1" then return false end
  if not record[TASK_RECORD_FIRST_ENTRY] then return true end
  local latest_token, latest_status = string.match(record[#record], "^(%d+) (%a*)")
  return latest_token ~= token and latest_status ~= "SUCCESSFUL"
end

--@define write_task_record
-- Apply a status change to `result:<id>` and to `record`, its current contents. Return true, and change nothing, if the
-- change is stale because a later lease has written. `change` has these fields:
--   id, group, body  the task's message
--   token, status    for the new entry
--   detail           the encoded error or return value; "" stores `holder` instead
--   ttl_ms           the record's new TTL
--   missing          which attempt may lack its RUNNING entry: "start" for this lease's attempt, "crash" for a first
--                    attempt that crashed, or "" for none
--   holder           optional: the lease's worker
--   started_ms       optional: the time for a missing "start"
--   at_ms            optional: the time for the new entry
--@include format_int
--@include format_start_entry

-- Append a change's entry to `record`, after the entry for the start of an attempt if that is missing.
local function add_task_entries(shard, record, change, latest_token)
  local now_ms = format_int(shard.now_ms)
  if change.missing == "start" and latest_token ~= change.token then
    record[#record + 1] = format_start_entry(shard, change.token, change.holder, change.started_ms)
  elseif change.missing == "crash" and not record[TASK_RECORD_FIRST_ENTRY] then
    record[#record + 1] = "0 RUNNING " .. now_ms .. " unknown" -- Neither the token nor the worker is known.
  end
  local at_ms = change.at_ms and format_int(change.at_ms) or now_ms
  local detail = change.detail
  if detail == "" then detail = change.holder or "" end
  record[#record + 1] = change.token .. " " .. change.status .. " " .. at_ms .. " " .. detail
end

local function write_task_record(shard, record, change)
  local MAX_RECORD_LENGTH = 102 -- The group, the body and 100 entries.
  local key = shard.prefix .. ":result:" .. change.id
  local stored_length = #record
  local latest_token = "0"
  if stored_length == 0 then
    record[TASK_RECORD_GROUP] = change.group
    record[TASK_RECORD_BODY] = change.body
  elseif stored_length >= TASK_RECORD_FIRST_ENTRY then
    local latest_status
    latest_token, latest_status = string.match(record[stored_length], "^(%d+) (%a*) ")
    local is_stale = tonumber(latest_token or "0") > tonumber(change.token)
    if is_stale then return true end
    local is_already_recorded = latest_token == change.token and latest_status == change.status
    if is_already_recorded then return false end
  end

  add_task_entries(shard, record, change, latest_token)
  redis.call("RPUSH", key, unpack(record, stored_length + 1))
  while #record > MAX_RECORD_LENGTH do
    local oldest_entry = table.remove(record, TASK_RECORD_FIRST_ENTRY)
    redis.call("LREM", key, "1", oldest_entry)
  end
  -- An operator may have edited the arguments. Replacing the body with LSET would need another ACL permission.
  if record[TASK_RECORD_BODY] ~= change.body then
    record[TASK_RECORD_BODY] = change.body
    redis.call("LPOP", key, "2")
    redis.call("LPUSH", key, change.body, record[TASK_RECORD_GROUP])
  end
  redis.call("PEXPIRE", key, change.ttl_ms)
  return false
end

--@define record_task_results
-- Record the results that settlements carry, before any of their messages is removed. `settlement.task` has:
--   packed  the task's message id, followed by "<index> <ttl_ms> <length of detail> <id><detail>" for each
--           further task of the lease
--   index   the message's index in the lease
--   detail  the encoded return value, the error of a declined task, or "" if the task has only started
--   ttl_ms  the result retention
--   head    the group's first element if the settlement was accepted, otherwise false
-- Invariants: requires the head's id but not the token, because the task has run even if its lease has expired.
-- Only a cancelled task needs its lease, because it counts as cancelled from the moment that the lease ends.
-- A key of the wrong type only loses its own result.
--@include format_int
--@include try_read
--@include get_parent_group
--@include read_task_record
--@include write_task_record
--@include load_move
--@lazy mark_for_migration
--@lazy reset_read_budget
--@lazy find_in_group
--@lazy is_cancelled

-- Return all the tasks of a settlement, each with `id`, `index`, `detail` and `ttl_ms`.
local function unpack_tasks(first_task)
  local packed = first_task.packed
  first_task.id = string.sub(packed, 1, ID_LENGTH)
  local tasks = { first_task }
  local offset = ID_LENGTH + 1
  while offset <= #packed do
    -- The empty capture returns its position.
    local index, ttl_ms, detail_length, id_start = string.match(packed, "^(%d+) (%d+) (%d+) ()", offset)
    local detail_start = id_start + ID_LENGTH
    offset = detail_start + tonumber(detail_length)
    tasks[#tasks + 1] = {
      id = string.sub(packed, id_start, detail_start - 1),
      index = index,
      detail = string.sub(packed, detail_start, offset - 1),
      ttl_ms = ttl_ms,
    }
  end
  return tasks
end

-- Return a task's element, or nil if it is gone or the lease's first message is no longer the head.
-- `settlement.id` is the id of that first message, and `settlement.list` is the key of the group's messages.
local function find_task_element(shard, settlement, task)
  local head = settlement.task.head or try_read("LINDEX", settlement.list, "0")
  if not head or string.sub(head, 1, ID_LENGTH) ~= settlement.id then return nil end
  if task.id == settlement.id then return head end
  local element = redis.call("LINDEX", settlement.list, task.index)
  if element and string.sub(element, 1, ID_LENGTH) == task.id then return element end

  -- Once the lease has expired, a redrive can insert messages after the head.
  if not shard.read_budget then reset_read_budget(shard) end
  local position = find_in_group(shard, settlement.group, task.id)
  shard.windows = nil -- Clear the cache of read_window, because the settlements are about to change the lists.
  if not position then return nil end
  return redis.call("LINDEX", settlement.list, format_int(position - 1))
end

-- Record the result or the start of one task. `routing.move` is set during resharding. `holder` is the lease's worker.
local function record_task_result(shard, routing, settlement, task, holder)
  local element = find_task_element(shard, settlement, task)
  if not element then return end
  local has_lease = settlement.task.head
  if not has_lease and is_cancelled(element) then return end
  local record = read_task_record(shard, task.id, try_read)
  if not record then return end -- The key has the wrong type. A missing record is an empty table.
  local has_finished = task.detail ~= ""
  if not has_finished and record[TASK_RECORD_FIRST_ENTRY] then
    -- A start must not follow the outcome of the same attempt.
    local latest_token = string.match(record[#record], "^%d+")
    if latest_token == settlement.token then return end
  end

  local group = get_parent_group(settlement.group) or settlement.group
  if routing.move then mark_for_migration(routing, group, "key result:" .. task.id) end
  local status = has_finished and "SUCCESSFUL" or "RUNNING"
  local is_declined = settlement.outcome == "decline" and task.index == (settlement.done or "0")
  if is_declined then status = "FAILED" end
  local change = {
    id = task.id,
    group = group,
    body = string.sub(element, BODY_START),
    ttl_ms = task.ttl_ms,
    token = settlement.token,
    status = status,
    detail = task.detail,
    missing = has_finished and "start" or "",
    holder = holder,
  }
  -- The start defaults to the time of the claim, which only suits the first task of a lease.
  if task.id ~= settlement.id then change.started_ms = shard.now_ms end
  write_task_record(shard, record, change)
end

-- At least one settlement must have a `task`, because HMGET needs at least one field.
local function record_task_results(shard, settlements)
  local with_task = {}
  local groups = {}
  for _, settlement in ipairs(settlements) do
    if settlement.task then
      with_task[#with_task + 1] = settlement
      groups[#groups + 1] = settlement.group
    end
  end
  local holders = redis.call("HMGET", shard.prefix .. ":holders", unpack(groups))
  -- During resharding, new records must be listed to migrate with their groups. A fetch doesn't set `shard.move`, so
  -- let load_move set `move` on `routing`, a stand-in for the shard that has just what mark_for_migration needs.
  local routing = { prefix = shard.prefix }
  load_move(routing, try_read("GET", shard.prefix .. ":layout"))
  for index, settlement in ipairs(with_task) do
    for _, task in ipairs(unpack_tasks(settlement.task)) do
      record_task_result(shard, routing, settlement, task, holders[index])
    end
  end
end

-- result: read a task's record and locate its message.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] id      string  the task's message id
-- Reply {location, lease token or "", last error of the head or "", progress or "", time of cancellation or "", group,
-- body, entry, …}; see `record_task` and `report_task`
--   entry     "<token> <status> <ms> <detail>"; the group, the body and the entries make up the task's record
--   location  "head", "halted" (head of a halted group), "behind", "gone", "cancelled", "interrupted" (cancelled, but
--             it may have taken effect), "unknown" or "displaced" (dropped for another task's dedup key; that task's
--             id replaces the error)
--   | {"linked", id of the task that runs in its place, 1 if it was superseded or else 0}; that id may be linked too
-- Invariants: read-only. At most the first 1,000 messages of the group are searched.
--@include open_shard
--@include is_halt_record
--@include is_halted_by_later_message
--@lazy check_id_route
--@include reset_read_budget
--@include try_read
--@include get_lease_name
--@include find_position
--@include read_task_record
--@include format_start_entry
--@include lacks_start_entry
--@include follow_links
--@include find_kept_group
--@include parse_scheduled_group
--@include parse_scheduled_element
local MAX_SHORT_DEPTH = 16
local MAX_HOPS = 1000

local id = ARGV[1]
local shard = open_shard(KEYS[1], { "paused", "errors", "scheduled:data" })
local prefix = shard.prefix
if shard.move then check_id_route(shard, id) end -- Raises an error if the task is in transit between shards.
reset_read_budget(shard)
-- A duplicate or superseded call never runs. Its id links to the task that runs in its place; see _links.lua.
local target = follow_links(shard, id, MAX_HOPS)
if target.id ~= id then
  local own_group, body = unpack(redis.call("HMGET", prefix .. ":task:" .. id, "own_group", "body"))
  if body then return { "displaced", "", target.id, "", "", own_group, body } end
  return { "linked", target.id, target.is_superseded and 1 or 0 }
end

-- Return a record without entries if the message is scheduled, or is the head of a known group.
local function build_record()
  local group, element
  local scheduled = redis.call("HGET", prefix .. ":scheduled:data", id)
  if scheduled then
    group = parse_scheduled_group(scheduled)
    element = parse_scheduled_element(scheduled)
  else
    -- A durable queue knows each message's group, and a cancellation or a progress report stores it. Otherwise, try
    -- the id, which names the group of an ungrouped task.
    group = find_kept_group(shard, id) or try_read("HGET", prefix .. ":task:" .. id, "group") or id
    element = try_read("LINDEX", prefix .. ":q:" .. get_lease_name(shard, group, id), 0)
  end
  if not element or string.sub(element, 1, ID_LENGTH) ~= id then return nil end
  return { group, string.sub(element, BODY_START) }
end

local function has_failed(record)
  return string.find(record[#record], "^%d+ FAILED ") ~= nil
end

-- Return "head", "halted", "behind" or "gone". For a head, also update the body in `record`.
local function locate_message(group, record)
  local head = try_read("LINDEX", prefix .. ":q:" .. group, 0) or ""
  local head_id = string.sub(head, 1, ID_LENGTH)
  if head_id == id then
    record[TASK_RECORD_BODY] = string.sub(head, BODY_START) -- An operator may have edited the arguments.
    local pause_record = redis.call("HGET", prefix .. ":paused", group) or ""
    if is_halt_record(pause_record) and not is_halted_by_later_message(pause_record) then return "halted" end
    return "head"
  end
  -- To keep polling cheap in a long group, assume that a task newer than the head is still waiting unless it has
  -- failed. Otherwise, search the group.
  local is_long = (try_read("LLEN", prefix .. ":q:" .. group) or 0) > MAX_SHORT_DEPTH
  if is_long and id > head_id and not has_failed(record) then return "behind" end
  if head ~= "" and find_position(shard, group, id) then return "behind" end
  if redis.call("HEXISTS", prefix .. ":scheduled:data", id) == 1 then return "behind" end
  return "gone"
end

-- Return the reply's `location`. A `cancel_state` of "asked" means that the task was asked to stop and may still be
-- running. Any other state means that the cancellation is complete; see mark_cancelled.
local function get_location(group, record, cancel_state, is_leased)
  if not cancel_state then return locate_message(group, record) end
  if cancel_state == "ended" then return "interrupted" end
  if cancel_state ~= "asked" then return "cancelled" end
  local location = locate_message(group, record)
  -- The next claim will remove the task.
  if location == "head" and not is_leased then return "interrupted" end
  -- The task was purged, or an earlier release has dropped it as expired.
  if location == "gone" and not has_failed(record) then return "interrupted" end
  return location
end

local record = read_task_record(shard, id)
if #record == 0 then record = build_record() end
if not record then return { "unknown", "", "", "", "" } end
local progress, cancel_state, cancelled_ms =
  unpack(try_read("HMGET", prefix .. ":task:" .. id, "progress", "cancel", "cancelled") or {})
local group = get_lease_name(shard, record[TASK_RECORD_GROUP], id)
local token = try_read("GET", prefix .. ":lock:" .. group)
local last_error = redis.call("HGET", prefix .. ":errors", group)
local is_leased = tonumber(token or "") ~= nil
local location = get_location(group, record, cancel_state, is_leased)
if location == "head" and is_leased and lacks_start_entry(shard, group, record, token) then
  local holder = try_read("HGET", prefix .. ":holders", group)
  table.insert(record, format_start_entry(shard, token, holder))
end
return { location, token or "", last_error or "", progress or "", cancelled_ms or "", unpack(record) }

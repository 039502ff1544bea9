-- result: read a task's record and locate its message.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] id      string  the task's message id
-- Reply {location, lease token or "", last error of the head or "", progress or "", time of cancellation or "", group,
-- body, entry, …}; see `record_task` and `report_task`
--   location  "head", "halted" (head of a halted group), "behind", "gone", "cancelled" or "unknown"
--   | {"linked", id of the task that runs in its place, 1 if it was superseded or else 0}; that id may be linked too
-- Invariants: read-only. At most the first 1,000 messages of the group are searched.
--@include open_shard
--@lazy check_id_route
--@include reset_read_budget
--@include try_read
--@include get_lease_name
--@include find_position
--@include read_task_record
--@include format_start_entry
--@include follow_links
--@include find_kept_group
--@include parse_scheduled_group
local MAX_SHORT_DEPTH = 16
local MAX_HOPS = 1000
local SCHEDULED_HEADER_LENGTH = 10 -- See encode_scheduled.

local id = ARGV[1]
local shard = open_shard(KEYS[1], { "paused", "errors", "scheduled:data" })
local prefix = shard.prefix
if shard.move then check_id_route(shard, id) end
reset_read_budget(shard)
local target = follow_links(shard, id, MAX_HOPS)
if target.id ~= id then return { "linked", target.id, target.is_superseded and 1 or 0 } end

-- Return a record without entries if the message is scheduled, or is the head of a known group.
local function build_record()
  local group, element
  local scheduled = redis.call("HGET", prefix .. ":scheduled:data", id)
  if scheduled then
    group = parse_scheduled_group(scheduled)
    element = string.sub(scheduled, SCHEDULED_HEADER_LENGTH + #group + 1)
  else
    group = find_kept_group(shard, id) or id -- The group of an ungrouped task is named after its id.
    element = try_read("LINDEX", prefix .. ":q:" .. get_lease_name(shard, group, id), 0)
  end
  if not element or string.sub(element, 1, ID_LENGTH) ~= id then return nil end
  return { group, string.sub(element, BODY_START) }
end

local record = read_task_record(shard, id)
if #record == 0 then record = build_record() end
if not record then return { "unknown", "", "", "", "" } end
local progress, cancel, cancelled_ms =
  unpack(try_read("HMGET", prefix .. ":task:" .. id, "progress", "cancel", "cancelled") or {})

local function get_location(group)
  local element = try_read("LINDEX", prefix .. ":q:" .. group, 0) or ""
  local head = string.sub(element, 1, ID_LENGTH)
  if head == id then
    record[2] = string.sub(element, BODY_START) -- An operator may have edited the arguments.
    local pause_record = redis.call("HGET", prefix .. ":paused", group) or ""
    return string.sub(pause_record, 1, 6) == "halted" and "halted" or "head"
  end
  -- To keep polling cheap in a long group, assume that a task newer than the head is still waiting unless it has
  -- failed. Otherwise, search the group.
  local has_failed = string.find(record[#record], "^%d+ FAILED ")
  local is_long = (try_read("LLEN", prefix .. ":q:" .. group) or 0) > MAX_SHORT_DEPTH
  if is_long and id > head and not has_failed then return "behind" end
  if head ~= "" and find_position(shard, group, id) then return "behind" end
  return redis.call("HEXISTS", prefix .. ":scheduled:data", id) == 1 and "behind" or "gone"
end
local group = get_lease_name(shard, record[1], id)
local token, last_error = try_read("GET", prefix .. ":lock:" .. group), redis.call("HGET", prefix .. ":errors", group)
local location = cancel and cancel ~= "asked" and "cancelled" or get_location(group)
-- If its worker died, a claim has dropped the task as expired.
if cancel and location == "gone" and not string.find(record[#record], "^%d+ FAILED ") then location = "cancelled" end
-- To save a round trip, workers record a first delivery only when it ends.
if location == "head" and tonumber(token or "") and (try_read("HGET", prefix .. ":attempts", group) or "1") == "1" then
  local latest = record[3] and record[#record] or ""
  if string.match(latest, "^%d+") ~= token and not string.find(latest, "^%d+ SUCCESSFUL ") then
    table.insert(record, format_start_entry(shard, token, try_read("HGET", prefix .. ":holders", group)))
  end
end
return { location, token or "", last_error or "", progress or "", cancelled_ms or "", unpack(record) }

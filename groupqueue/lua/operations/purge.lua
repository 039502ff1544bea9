-- purge: delete all messages of the given groups, including leased ones.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of groups, 1..100
-- then per group: group
-- Reply {non-empty groups, messages deleted}
-- Invariants: lists are deleted with UNLINK, which does not block the server. Settling a purged message
-- returns "stale". Pauses are kept. A call scans 1,000 holding messages across all groups; any other records are
-- removed when they are due. It deletes at most 1,000 subgroups, so the caller repeats it for more.
--@include open_shard
--@include read
--@include increment_stat
--@include delete_group
--@include get_parent_group
--@include offer_slot
--@include try_read
--@include get_subgroups
--@include delete_scheduled
local MAX_SCANNED = 1000

local count = tonumber(ARGV[1])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, groups, messages = shard.prefix, 0, 0
for number = 1, count do read("LLEN", prefix .. ":q:" .. ARGV[number + 1]) end

-- Delete the scheduling records of holding messages in purged groups.
local function delete_holds(is_purged)
  local ids, cursor, scanned = {}, "0", 0
  repeat
    local page = redis.call("HSCAN", prefix .. ":scheduled:held", cursor, "COUNT", "500")
    cursor = page[1]
    for index = 1, #page[2], 2 do
      scanned = scanned + 1
      if is_purged[page[2][index + 1]] and #ids < MAX_SCANNED then table.insert(ids, page[2][index]) end
    end
  until cursor == "0" or scanned >= MAX_SCANNED
  delete_scheduled(shard, ids)
end

local is_purged, scanned = {}, 0
local function purge_group(group)
  is_purged[group] = true
  return delete_group(shard, group)
end

-- A manually added member would keep `places:<group>` from ever being deleted.
local function delete_stray_slots(parent)
  local slots_key = prefix .. ":places:" .. parent
  if (try_read("ZCARD", slots_key) or 0) == 0 then return end
  for _, member in ipairs(redis.call("ZRANGE", slots_key, "0", MAX_SCANNED - 1)) do
    if get_parent_group(member) ~= parent then redis.call("ZREM", slots_key, member) end
  end
  offer_slot(shard, parent)
end

for number = 1, count do
  local group = ARGV[number + 1]
  local depth = purge_group(group)
  for _, subgroup in ipairs(get_subgroups(shard, group)) do
    if scanned == MAX_SCANNED then break end
    scanned, depth = scanned + 1, depth + purge_group(subgroup)
  end
  delete_stray_slots(group)
  if depth > 0 then groups, messages = groups + 1, messages + depth end
end
if shard.size.holding > 0 then delete_holds(is_purged) end
increment_stat(shard, "purged", messages)
return { groups, messages }

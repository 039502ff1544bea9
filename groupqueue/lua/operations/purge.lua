-- purge: delete all messages of the given groups, or all that aren't leased.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] leased     keep | delete  what happens to leased messages and their leases; see record_purged
-- ARGV[2] operation  string         unique id, used to detect retries
-- ARGV[3] count      integer        number of groups, 1..100
-- then per group: group
-- Reply {groups with deleted messages, messages deleted, {id of a leased message that was kept, …}}
-- Invariants: lists are deleted with UNLINK, which does not block the server. Settling a purged message
-- returns "stale". Pauses are kept. A call scans 1,000 holding messages across all groups; any other records are
-- removed when they are due. It deletes at most 1,000 subgroups, so the caller repeats it for more. A retry gets
-- the first call's counts, so that a request that arrives late can't delete newer messages.
--
-- A holding message was published with `hold`: it waits in its group's list, and blocks the group until it is due. A
-- subgroup holds one started message of a concurrent group, and `places:<group>` maps each subgroup to its slot state;
-- see common/_concurrency.lua.
--@include open_shard
--@include read
--@include increment_stat
--@include delete_group
--@include get_parent_group
--@include offer_slot
--@include try_read
--@include get_subgroups
--@include delete_scheduled
--@include each_pair
--@include count_leased
--@include record_purged
--@include delete_behind_lease
--@include format_int
--@include record_call
--@include record_kept_ids
--@include list_kept_ids
local MAX_SCANNED = 1000

local keeps_leased = ARGV[1] == "keep"
local operation = ARGV[2]
local count = tonumber(ARGV[3])
local groups = { unpack(ARGV, 4, count + 3) }
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local is_purged = {} -- The groups and subgroups that this call has deleted.
local purged_subgroups = 0
local kept_ids = {}

-- Delete the scheduling records of holding messages in purged groups.
local function delete_holds()
  local ids = {}
  local cursor = "0"
  local scanned = 0
  repeat
    local entries
    cursor, entries = unpack(redis.call("HSCAN", prefix .. ":scheduled:held", cursor, "COUNT", "500"))
    for id, group in each_pair(entries) do
      scanned = scanned + 1
      if is_purged[group] and #ids < MAX_SCANNED then table.insert(ids, id) end
    end
  until cursor == "0" or scanned >= MAX_SCANNED
  delete_scheduled(shard, ids)
end

-- A manually added member would keep `places:<group>` from ever being deleted.
local function delete_stray_slots(parent)
  local slots_key = prefix .. ":places:" .. parent
  if (try_read("ZCARD", slots_key) or 0) == 0 then return end
  for _, member in ipairs(redis.call("ZRANGE", slots_key, "0", MAX_SCANNED - 1)) do
    if get_parent_group(member) ~= parent then redis.call("ZREM", slots_key, member) end
  end
  offer_slot(shard, parent) -- If no members remain, this deletes the group's width and tier.
end

-- Delete the messages of a group or subgroup, and return their number.
local function delete_messages(name)
  local leased = keeps_leased and count_leased(shard, name) or 0
  record_purged(shard, name, leased, math.huge, keeps_leased)
  if leased == 0 then return delete_group(shard, name) end
  local list = prefix .. ":q:" .. name
  local depth = redis.call("LLEN", list)
  return delete_behind_lease(shard, name, leased, depth, function() redis.call("UNLINK", list) end, kept_ids)
end

-- Delete a group and its subgroups, and return the number of their messages.
local function purge_group(group)
  local deleted = delete_messages(group)
  is_purged[group] = true
  for _, subgroup in ipairs(get_subgroups(shard, group)) do
    if purged_subgroups == MAX_SCANNED then break end
    deleted = deleted + delete_messages(subgroup)
    is_purged[subgroup] = true
    purged_subgroups = purged_subgroups + 1
  end
  delete_stray_slots(group)
  return deleted
end

-- The record of a call must be a number. Its first three digits count the groups, and the rest the messages.
local earlier_groups, earlier_messages = string.match(read("GET", prefix .. ":publisher:" .. operation) or "",
  "^(%d%d%d)(%d+)$")
if earlier_groups then
  return { tonumber(earlier_groups), tonumber(earlier_messages), list_kept_ids(shard, operation, groups) }
end

-- Check the type of every list before the first write.
for _, group in ipairs(groups) do read("LLEN", prefix .. ":q:" .. group) end

local non_empty_groups = 0
local messages = 0
for _, group in ipairs(groups) do
  local deleted = purge_group(group)
  messages = messages + deleted
  if deleted > 0 then non_empty_groups = non_empty_groups + 1 end
end
if shard.size.holding > 0 then delete_holds() end
increment_stat(shard, "purged", messages)
record_call(shard, operation, string.format("%03d", non_empty_groups) .. format_int(messages))
record_kept_ids(shard, operation, kept_ids)
return { non_empty_groups, messages, kept_ids }

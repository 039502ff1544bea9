-- Identify and delete the messages of a group.

--@define get_purge_cutoff
-- Describe a group's current messages, so that `purge_to_cutoff` can later tell them apart from newer messages:
--   depth               the length of its list
--   last_checksum       a checksum of the last message's id
--   subgroups_checksum  a checksum of its first 1,000 subgroups
--   redriven            the shard's redrive count, as a string
--   layout_version      the version of the shard layout, as a string
--@include read
--@include try_read
--@include get_subgroups
--@include checksum_id
local function get_purge_cutoff(shard, group)
  local prefix = shard.prefix
  local list = prefix .. ":q:" .. group
  local subgroups_checksum = 0
  for _, subgroup in ipairs(get_subgroups(shard, group)) do
    local id = string.sub(subgroup, -ID_LENGTH) -- A subgroup's name ends in its message's id.
    subgroups_checksum = subgroups_checksum + checksum_id(id)
  end
  local counters = try_read("HMGET", prefix .. ":stats", "redriven") or {}
  local redriven = counters[1] or ""
  local layout = try_read("GET", prefix .. ":layout") or ""
  return {
    depth = read("LLEN", list),
    last_checksum = checksum_id(read("LINDEX", list, -1) or ""),
    subgroups_checksum = subgroups_checksum,
    redriven = string.match(redriven, "^%d+") or "0",
    layout_version = string.match(layout, "^%d+") or "0",
  }
end

--@define format_purge_cutoff
-- Encode the result of get_purge_cutoff for the caller, as five numbers separated by colons.
--@include format_int
local function format_purge_cutoff(cutoff)
  return table.concat({
    format_int(cutoff.depth),
    format_int(cutoff.last_checksum),
    format_int(cutoff.subgroups_checksum),
    cutoff.redriven,
    cutoff.layout_version,
  }, ":")
end

--@define parse_purge_cutoff
-- Decode the result of format_purge_cutoff. Return nil if it is malformed.
local function parse_purge_cutoff(text)
  local depth, last_checksum, subgroups_checksum, redriven, layout_version =
    string.match(text, "^(%d+):(%d+):(%d+):(%d+):(%d+)$")
  if not depth then return nil end
  return {
    depth = tonumber(depth),
    last_checksum = tonumber(last_checksum),
    subgroups_checksum = tonumber(subgroups_checksum),
    redriven = redriven,
    layout_version = layout_version,
  }
end

--@define checksum_id
-- Return a checksum of an element's id, which may be corrupt. The sum of 1,000 checksums is exact in a double.
local CHECKSUM_MODULUS = 8796093022151

local function checksum_id(element)
  local checksum = 0
  for _, byte in ipairs({ string.byte(element, 1, ID_LENGTH) }) do
    checksum = (checksum * 257 + byte) % CHECKSUM_MODULUS
  end
  return checksum
end

--@define count_leased
-- Return how many of the first messages of a group or subgroup are leased.
--@include try_read
--@include get_batch_size
local function count_leased(shard, group)
  if redis.call("EXISTS", shard.prefix .. ":lock:" .. group) == 0 then return 0 end
  local depth = try_read("LLEN", shard.prefix .. ":q:" .. group) or 0
  return math.min(depth, get_batch_size(shard, group))
end

--@define record_purged
-- Forget the redrives of the messages of a group or subgroup that follow its `leased` first ones, up to the position
-- `last`. If the purge keeps leased messages, none of these is running, so also record them as cancelled. Call this
-- before deleting them. A call covers at most 100 messages or 1 MB.
--@include try_read
--@include format_int
--@lazy record_removed
--@include forget_redrives
local MAX_RECORDED = 100
local MAX_RECORDED_BYTES = 1048576

local function record_purged(shard, group, leased, last, keeps_leased)
  shard.purged = shard.purged or { count = 0, bytes = 0 }
  local recorded = shard.purged
  local elements = {}
  for index = leased, last - 1 do
    if recorded.count >= MAX_RECORDED or recorded.bytes >= MAX_RECORDED_BYTES then break end
    local element = try_read("LINDEX", shard.prefix .. ":q:" .. group, format_int(index))
    if not element then break end
    table.insert(elements, element)
    recorded.count = recorded.count + 1
    recorded.bytes = recorded.bytes + #element
  end
  local is_behind = leased > 0
  if keeps_leased then record_removed(shard, group, elements, "cancelled", is_behind) end
  forget_redrives(shard, elements)
end

--@define delete_behind_lease
-- Delete the messages that follow a group's `leased` first ones, up to the position `last`, and return their number.
-- The lease and the head's state remain. `trim(count)` must remove that many messages from the front of the list.
-- Append the ids of the leased messages up to `last` to `kept_ids`.
--@include get_tier
--@include increment
--@include format_int
local function delete_behind_lease(shard, group, leased, last, trim, kept_ids)
  local list = shard.prefix .. ":q:" .. group
  local elements = redis.call("LRANGE", list, "0", format_int(leased - 1))
  for position = 1, math.min(leased, last) do table.insert(kept_ids, string.sub(elements[position], 1, ID_LENGTH)) end
  if last <= leased then return 0 end
  trim(last)
  for index = #elements, 1, -1 do redis.call("LPUSH", list, elements[index]) end
  increment(shard.prefix .. ":backlog", get_tier(shard, group), format_int(leased - last))
  return last - leased
end

--@define record_kept_ids
-- Record the leased messages that a purge has kept, for list_kept_ids.
--@include record_call
local function record_kept_ids(shard, operation, kept_ids)
  for _, id in ipairs(kept_ids) do record_call(shard, operation .. id, "1") end
end

--@define list_kept_ids
-- For the retry of a purge, return the messages that its first call has kept and that are still in their groups.
--@include format_int
--@include get_subgroups
--@include read
local function list_kept_ids(shard, operation, groups)
  local kept_ids = {}
  local function add_leading(name)
    for index = 0, read("LLEN", shard.prefix .. ":q:" .. name) - 1 do
      local id = string.sub(read("LINDEX", shard.prefix .. ":q:" .. name, format_int(index)), 1, ID_LENGTH)
      if redis.call("EXISTS", shard.prefix .. ":publisher:" .. operation .. id) == 0 then return end
      table.insert(kept_ids, id)
    end
  end
  for _, group in ipairs(groups) do
    add_leading(group)
    for _, subgroup in ipairs(get_subgroups(shard, group)) do add_leading(subgroup) end
  end
  return kept_ids
end

--@define delete_group
-- Delete the list and state of a group or subgroup, and return the number of messages.
--@include get_tier
--@include try_read
--@include clear_group_state
--@include increment
--@include format_int
local function delete_group(shard, group)
  local prefix = shard.prefix
  local tier = get_tier(shard, group)
  local depth = try_read("LLEN", prefix .. ":q:" .. group) or 0
  redis.call("UNLINK", prefix .. ":q:" .. group)
  clear_group_state(shard, group, tier)
  if depth > 0 then increment(prefix .. ":backlog", tier, format_int(-depth)) end
  return depth
end

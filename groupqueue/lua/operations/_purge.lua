-- Identify and delete the messages of a group.

--@define get_purge_cutoff
-- Describe a group's current messages for `purge_to_cutoff`, as a list of numbers:
--   1  the length of its list
--   2  a checksum of the last message's id
--   3  a checksum of its first 1,000 subgroups
--   4  the shard's redrive count
--   5  the version of the shard layout
--@include read
--@include try_read
--@include format_int
--@include get_subgroups
--@include checksum_id
local function get_purge_cutoff(shard, group)
  local prefix, started = shard.prefix, 0
  local list = prefix .. ":q:" .. group
  for _, subgroup in ipairs(get_subgroups(shard, group)) do
    started = started + checksum_id(string.sub(subgroup, -ID_LENGTH))
  end
  local redriven = try_read("HMGET", prefix .. ":stats", "redriven") or {}
  return {
    format_int(read("LLEN", list)), format_int(checksum_id(read("LINDEX", list, -1) or "")), format_int(started),
    string.match(redriven[1] or "", "^%d+") or "0",
    string.match(try_read("GET", prefix .. ":layout") or "", "^%d+") or "0",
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

--@define delete_group
-- Delete the list and state of a group or subgroup, and return the number of messages.
--@include get_tier
--@include try_read
--@include clear_group_state
--@include increment
--@include format_int
local function delete_group(shard, group)
  local prefix = shard.prefix
  local tier, depth = get_tier(shard, group), try_read("LLEN", prefix .. ":q:" .. group) or 0
  redis.call("UNLINK", prefix .. ":q:" .. group)
  clear_group_state(shard, group, tier)
  if depth > 0 then increment(prefix .. ":backlog", tier, format_int(-depth)) end
  return depth
end

-- peek: read a group's messages in order. In a concurrent group, messages that have started come first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] from    integer  0 is the head
-- ARGV[3] limit   integer  1..500
-- Reply {depth, {element, …}}
-- Invariants: read-only.
--
-- A subgroup holds one started message of a concurrent group, and `places:<group>` maps each subgroup to its slot
-- state; see common/_concurrency.lua.
--@include open_shard
--@include format_int
--@include read
--@include try_read
--@include get_width
local group = ARGV[1]
local start = tonumber(ARGV[2])
local limit = tonumber(ARGV[3])
local shard = open_shard(KEYS[1], { "paused" })
local prefix = shard.prefix
local list = prefix .. ":q:" .. group
local slots_key = prefix .. ":places:" .. group
local list_length = read("LLEN", list)
local subgroup_count = 0
if get_width(shard, group) then subgroup_count = try_read("ZCARD", slots_key) or 0 end

-- The positions count the subgroups first, which have one message each, and then the group's own list.
local stop = start + limit - 1
local elements = {}
if start < subgroup_count then
  for _, subgroup in ipairs(redis.call("ZRANGE", slots_key, format_int(start), format_int(stop))) do
    local element = read("LINDEX", prefix .. ":q:" .. subgroup, 0)
    if element then table.insert(elements, element) end
  end
end
if stop >= subgroup_count then
  local list_start = math.max(0, start - subgroup_count)
  local list_stop = stop - subgroup_count
  for _, element in ipairs(redis.call("LRANGE", list, format_int(list_start), format_int(list_stop))) do
    table.insert(elements, element)
  end
end
return { subgroup_count + list_length, elements }

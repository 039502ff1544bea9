-- peek: read a group's messages in order. In a concurrent group, messages that have started come first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] from    integer  0 is the head
-- ARGV[3] limit   integer  1..500
-- Reply {depth, {element, …}}
-- Invariants: read-only.
--@include open_shard
--@include format_int
--@include read
--@include try_read
--@include get_width
local group, start, limit = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local shard = open_shard(KEYS[1], { "paused" })
local prefix = shard.prefix
local list, slots_key, stop = prefix .. ":q:" .. group, prefix .. ":places:" .. group, start + limit - 1
local depth, started, elements = read("LLEN", list), 0, {}
if get_width(shard, group) then started = try_read("ZCARD", slots_key) or 0 end
if start < started then
  for _, name in ipairs(redis.call("ZRANGE", slots_key, format_int(start), format_int(stop))) do
    elements[#elements + 1] = read("LINDEX", prefix .. ":q:" .. name, 0) or nil
  end
end
if stop >= started then
  local waiting = redis.call("LRANGE", list, format_int(math.max(0, start - started)), format_int(stop - started))
  for _, element in ipairs(waiting) do elements[#elements + 1] = element end
end
return { depth + started, elements }

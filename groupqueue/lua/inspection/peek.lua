-- peek: read a group's messages from the head on. Of a wide group, the started messages come first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] from    integer  0 is the head
-- ARGV[3] limit   integer  1..500
-- Reply {depth, {element, …}}
-- Invariants: nothing is written.
--@include open_shard
--@include format_int
--@include read
--@include try_read
--@include get_width
local shard = open_shard(KEYS[1], { "paused" })
local prefix, group, from = shard.prefix, ARGV[1], tonumber(ARGV[2])
local list, lanes, upto = prefix .. ":q:" .. group, prefix .. ":places:" .. group, from + tonumber(ARGV[3]) - 1
local depth, started, elements = read("LLEN", list), 0, {}
if get_width(shard, group) then started = try_read("ZCARD", lanes) or 0 end
if from < started then
  for _, name in ipairs(redis.call("ZRANGE", lanes, format_int(from), format_int(upto))) do
    elements[#elements + 1] = read("LINDEX", prefix .. ":q:" .. name, 0) or nil
  end
end
if upto >= started then
  local waiting = redis.call("LRANGE", list, format_int(math.max(0, from - started)), format_int(upto - started))
  for _, element in ipairs(waiting) do elements[#elements + 1] = element end
end
return { depth + started, elements }

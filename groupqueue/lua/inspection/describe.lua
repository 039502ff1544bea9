-- describe: read what operators are shown of groups, given their names.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  groups, 1..200
-- then per group: group
-- Reply {now_ms, {group, …}}
--   group  {name, value, …}, see group_row in inspection/_rows.lua
-- Keeps: nothing is written.
--@include open_shard
--@include group_row
--@include named
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local rows = {}
for number = 1, tonumber(ARGV[1]) do rows[number] = named(group_row(shard, ARGV[number + 1])) end
return { shard.now_ms, rows }

-- describe: read the summaries of the given groups.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of groups, 1..200
-- then per group: group
-- Reply {now_ms, {group, …}}
--   group  {name, value, …}, see describe_group in inspection/_rows.lua
-- Invariants: read-only.
--@include open_shard
--@include describe_group
--@include flatten
local count = tonumber(ARGV[1])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local rows = {}
for number = 1, count do rows[number] = flatten(describe_group(shard, ARGV[number + 1])) end
return { shard.now_ms, rows }

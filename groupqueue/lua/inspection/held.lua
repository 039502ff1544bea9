-- held: list paused and halted groups, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string   scan cursor; starts and ends at "0"
-- ARGV[2] limit   integer  approximate page size, 1..200; small hashes are read in full
-- Reply {now_ms, total paused or halted groups, cursor, {group, …}}
--   group  {name, value, …}, see describe_group in inspection/_rows.lua
-- Invariants: read-only. A group that is paused or halted throughout the scan is returned at least once.
--@include open_shard
--@include describe_group
--@include flatten
--@include each_pair
--@include count_held_groups
local cursor = ARGV[1]
local limit = ARGV[2]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local next_cursor, entries = unpack(redis.call("HSCAN", shard.prefix .. ":paused", cursor, "COUNT", limit))
local rows = {}
for group in each_pair(entries) do
  -- The empty field holds the queue's flags.
  if group ~= "" then table.insert(rows, flatten(describe_group(shard, group))) end
end
return { shard.now_ms, count_held_groups(shard), next_cursor, rows }

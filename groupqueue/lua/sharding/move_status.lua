-- move_status: report a shard's layout, its size and a page of the groups paused by resharding.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string  from the last reply; "0" at first
-- Reply {layout or "", groups, scheduled messages, dead letters, cursor or "0" at the end, {group, state, …}}
--   state  the group's value in `moving`: "leased", "0" or a time in ms; see sharding/_routing.lua
-- Invariants: read-only.
--@include open_shard
--@include read
local cursor = ARGV[1]
local shard = open_shard(KEYS[1], { "prio", "scheduled", "dead", "moving" })
local layout = read("GET", shard.prefix .. ":layout") or ""
local next_cursor, moving = unpack(redis.call("HSCAN", shard.prefix .. ":moving", cursor, "COUNT", "1000"))
return { layout, shard.size.prio, shard.size.scheduled, shard.size.dead, next_cursor, moving }

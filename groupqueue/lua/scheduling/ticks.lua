-- ticks: read when schedules have last ticked, and what became of it.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  schedules, 0..500
-- then per schedule: topic
-- Reply {server time in ms, {times, tick in ms, what became of it}, …}, each "" if it is not known
-- Invariants: nothing is written.
--@include init_shard
--@include read
local shard = init_shard(KEYS[1])
local found = { shard.now_ms }
for at = 2, #ARGV do
  local row = read("HMGET", shard.prefix .. ":schedule:" .. ARGV[at], "times", "tick", "became")
  found[#found + 1] = { row[1] or "", row[2] or "", row[3] or "" }
end
return found

-- note_unloaded: record when a schedule was first found not to be loaded by any worker.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of shard 0
-- ARGV[1] count   integer  number of schedules, 1..500
-- then per schedule: version
-- Reply {time of the first call for that version in ms, …}
-- Invariants: a version is "<topic> <schedule expression>". Its record is separate from the schedule's own, so no
-- tick is affected.
--@include open_shard
--@include format_int
--@include read
local UNLOADED_TTL_MS = "172800000" -- Outlasts the interval of a daily check.

local shard = open_shard(KEYS[1], {})
local keys = {}
local times = {}
-- Read all keys first, so that a key of the wrong type fails the call before it has written anything.
for offset = 2, #ARGV do
  local key = shard.prefix .. ":schedule:" .. ARGV[offset]
  keys[#keys + 1] = key
  times[#times + 1] = tonumber(read("HGET", key, "unloaded") or "") or shard.now_ms
end
for index, key in ipairs(keys) do
  redis.call("HSET", key, "unloaded", format_int(times[index]))
  redis.call("PEXPIRE", key, UNLOADED_TTL_MS)
end
return times

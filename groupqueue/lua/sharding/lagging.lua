-- lagging: name the workers that serve too few shards, or whose release knows none.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] shards  integer  how many they are to serve
-- Reply {worker, …}
-- Invariants: nothing is written; 10,000 workers are looked at.
--@include open_shard
--@include read
local SILENT_MS = 15000 -- three heartbeats
local shard, found = open_shard(KEYS[1], { "workers" }), {}
local workers = redis.call("ZRANGE", shard.prefix .. ":workers", "0", "9999", "REV", "WITHSCORES")
for at = 1, #workers, 2 do
  local pid, shards = unpack(read("HMGET", shard.prefix .. ":worker:" .. workers[at], "pid", "shards"))
  -- One that knows no shards would claim a group that moves, so it counts until it is forgotten.
  local is_behind = not shards
    or (tonumber(shards) or 0) < tonumber(ARGV[1]) and tonumber(workers[at + 1]) > shard.now_ms - SILENT_MS
  if pid and is_behind then found[#found + 1] = workers[at] end
end
return found

-- lagging: list workers that serve too few shards or do not support sharding.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] shards  integer  required number of shards
-- Reply {worker, …}
-- Invariants: read-only. At most 10,000 workers are checked.
--@include open_shard
--@include read

local required_shards = tonumber(ARGV[1])
local shard, lagging = open_shard(KEYS[1], { "workers" }), {}
local workers = redis.call("ZRANGE", shard.prefix .. ":workers", "0", "9999", "REV", "WITHSCORES")
for offset = 1, #workers, 2 do
  local pid, shards = unpack(read("HMGET", shard.prefix .. ":worker:" .. workers[offset], "pid", "shards"))
  -- A worker without sharding support could claim a migrating group, so it counts until its registration
  -- expires.
  local is_behind = not shards
    or (tonumber(shards) or 0) < required_shards
      and tonumber(workers[offset + 1]) > shard.now_ms - HEARTBEAT_TIMEOUT_MS
  if pid and is_behind then lagging[#lagging + 1] = workers[offset] end
end
return lagging

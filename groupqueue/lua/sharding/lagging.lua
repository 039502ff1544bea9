-- lagging: list workers that serve too few shards or do not support sharding.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] shards  integer  required number of shards
-- Reply {worker, …}
-- Invariants: read-only. At most 10,000 workers are checked.
--@include open_shard
--@include read
--@include each_pair

local required_shards = tonumber(ARGV[1])
local shard = open_shard(KEYS[1], { "workers" })

local function is_lagging(worker, heartbeat_ms)
  local pid, shards = unpack(read("HMGET", shard.prefix .. ":worker:" .. worker, "pid", "shards"))
  if not pid then return false end -- The registration has expired.
  -- A worker without sharding support could claim a migrating group, so it counts even without recent heartbeats.
  if not shards then return true end
  local is_alive = heartbeat_ms > shard.now_ms - HEARTBEAT_TIMEOUT_MS
  return is_alive and (tonumber(shards) or 0) < required_shards
end

local lagging = {}
local heartbeats = redis.call("ZRANGE", shard.prefix .. ":workers", "0", "9999", "REV", "WITHSCORES")
for worker, heartbeat_ms in each_pair(heartbeats) do
  if is_lagging(worker, tonumber(heartbeat_ms)) then table.insert(lagging, worker) end
end
return lagging

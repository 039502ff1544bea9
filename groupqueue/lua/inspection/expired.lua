-- expired: read the latest message of each topic or task that failed and then expired.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- Reply {now_ms, {label, value, …}}; see `work:0` in worker/_streaks.lua
-- Invariants: read-only. The hash has at most 100 fields. A key of the wrong type counts as empty.
--@include init_shard
--@include try_read
local shard = init_shard(KEYS[1])
local key = shard.prefix .. ":work:0"
if not try_read("HLEN", key) then return { shard.now_ms, {} } end
local _, fields = unpack(redis.call("HSCAN", key, "0", "COUNT", "500"))
return { shard.now_ms, fields }

-- drop_metrics: delete the per-topic metrics that are over two hours old.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- Reply {minutes deleted}
-- Invariants: the metrics that problems and gauges read are kept, as are the queue's own counters.
--@include init_shard
--@include format_int
local KEPT_MINUTES = 120
local STORED_MINUTES = 2880 -- See `report_metrics`.

local shard = init_shard(KEYS[1])
local current_minute = math.floor(shard.now_ms / 60000)
local deleted = 0
for age = KEPT_MINUTES + 1, STORED_MINUTES do
  deleted = deleted + redis.call("DEL", shard.prefix .. ":work:" .. format_int(current_minute - age))
end
return { deleted }

-- unregister: remove a worker from the registry.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] worker    string
-- ARGV[2] is_lost   0 | 1   1 if the worker died without unregistering
-- ARGV[3] evidence  string  what the shard had stored at the last heartbeat, to check for lost writes, or ""
-- ARGV[4] calls     integer the number of calls that a lost worker was running
-- ARGV[5] report    string  the list of those calls, or "" to keep the one from its last heartbeat
-- Reply {"ok", time of a newly detected loss or 0}; see check_evidence in worker/_data_loss.lua.
-- Invariants: the registry entry is deleted. The worker's hashes are deleted too, unless the worker is lost. Its
-- watermark, the number in `meta` that evidence is compared with, is kept, because a delayed heartbeat would mistake
-- the deletion for a loss.
--@include open_shard
--@include check_evidence
--@lazy record_lost_workers
--@lazy store_calls
local worker = ARGV[1]
local is_lost = ARGV[2] == "1"
local evidence = ARGV[3]
local call_count = ARGV[4]
local report = ARGV[5]
local shard = open_shard(KEYS[1], { "workers", "meta" })
local worker_key = shard.prefix .. ":worker:" .. worker
local seen_ms = redis.call("ZSCORE", shard.prefix .. ":workers", worker)
redis.call("ZREM", shard.prefix .. ":workers", worker)
if not is_lost then
  redis.call("DEL", worker_key, worker_key .. ":calls")
elseif seen_ms then
  record_lost_workers(shard, { worker, seen_ms })
end
if report ~= "" and redis.call("EXISTS", worker_key) == 1 then store_calls(shard, worker, call_count, report) end
local lost_ms = check_evidence(shard, worker, evidence) -- Also stores a report if writes were lost.
return { "ok", lost_ms }

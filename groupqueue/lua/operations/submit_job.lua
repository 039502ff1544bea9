-- submit_job: create a bulk job for workers to run.
-- FLAGS allow-oom
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] job      string  job id
-- ARGV[2] request  string  the encoded job; see core/operations/bulk_jobs.py
-- ARGV[3] cutoff   string  one entry id per shard (see core/inspection/dead_letter_ids.py), or "" for this
--                          shard's newest dead letter
-- Reply {"ok"} | {"full"}
-- Invariants: at most 100 jobs are kept, and the earliest finished job is evicted first. Retries are
-- idempotent. The job excludes dead letters newer than the cutoff.
--@include open_shard
--@include format_int
--@include read
local MAX_JOBS, JOB_TTL_SECONDS = 100, "2592000"

local id, request, cutoff = ARGV[1], ARGV[2], ARGV[3]
local shard = open_shard(KEYS[1], { "jobs", "dead" })
local prefix, job = shard.prefix, shard.prefix .. ":job:" .. id
read("HLEN", job)
if redis.call("ZSCORE", prefix .. ":jobs", id) then return { "ok" } end
if shard.size.jobs >= MAX_JOBS then
  local oldest = redis.call("ZRANGE", prefix .. ":jobs", "(0", "+inf", "BYSCORE", "LIMIT", "0", "1")[1]
  if not oldest then return { "full" } end
  redis.call("ZREM", prefix .. ":jobs", oldest)
  redis.call("DEL", prefix .. ":job:" .. oldest)
end
local newest = redis.call("XREVRANGE", prefix .. ":dead", "+", "-", "COUNT", "1")[1]
redis.call("HSET", job, "asked", request, "state", "waiting", "since", format_int(shard.now_ms),
  "upto", cutoff ~= "" and cutoff or newest and newest[1] or "0-0")
redis.call("EXPIRE", job, JOB_TTL_SECONDS)
redis.call("ZADD", prefix .. ":jobs", "0", id)
return { "ok" }

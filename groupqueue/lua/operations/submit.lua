-- submit: take a job from an operator, for workers to carry out.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] job     string   its id
-- ARGV[2] request   string   what to do, see core/operations/bulk_jobs.py
-- ARGV[3] cutoff    string   an entry id for each of several shards, see core/inspection/dead_letter_ids.py; or ""
-- Reply {"ok"} | {"full"}
-- Invariants: a hundred jobs, without those that ended first; a repeated call has no second effect. `upto` is the
-- newest dead letter: later ones are not the job's.
--@include open_shard
--@include format_int
--@include read
local MAX_JOBS, KEPT_S = 100, "2592000"

local shard = open_shard(KEYS[1], { "jobs", "dead" })
local prefix, job = shard.prefix, shard.prefix .. ":job:" .. ARGV[1]
read("HLEN", job)
if redis.call("ZSCORE", prefix .. ":jobs", ARGV[1]) then return { "ok" } end
if shard.size.jobs >= MAX_JOBS then
  local oldest = redis.call("ZRANGE", prefix .. ":jobs", "(0", "+inf", "BYSCORE", "LIMIT", "0", "1")[1]
  if not oldest then return { "full" } end
  redis.call("ZREM", prefix .. ":jobs", oldest)
  redis.call("DEL", prefix .. ":job:" .. oldest)
end
local newest = redis.call("XREVRANGE", prefix .. ":dead", "+", "-", "COUNT", "1")[1]
redis.call("HSET", job, "asked", ARGV[2], "state", "waiting", "since", format_int(shard.now_ms),
  "upto", ARGV[3] ~= "" and ARGV[3] or newest and newest[1] or "0-0")
redis.call("EXPIRE", job, KEPT_S)
redis.call("ZADD", prefix .. ":jobs", "0", ARGV[1])
return { "ok" }

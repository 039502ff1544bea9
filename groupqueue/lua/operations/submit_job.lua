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
local MAX_JOBS = 100
local JOB_TTL_SECONDS = "2592000" -- 30 days.

local id = ARGV[1]
local request = ARGV[2]
local cutoff = ARGV[3]
local shard = open_shard(KEYS[1], { "jobs", "dead" })
local prefix = shard.prefix
local job_key = prefix .. ":job:" .. id
local jobs_key = prefix .. ":jobs" -- A job's score is 0 until it ends, and then the time of its end.

-- Delete the job that finished first. Return false if no job has finished.
local function evict_finished_job()
  local oldest = redis.call("ZRANGE", jobs_key, "(0", "+inf", "BYSCORE", "LIMIT", "0", "1")[1]
  if not oldest then return false end
  redis.call("ZREM", jobs_key, oldest)
  redis.call("DEL", prefix .. ":job:" .. oldest)
  return true
end

local function get_newest_dead_letter_id()
  local entry = redis.call("XREVRANGE", prefix .. ":dead", "+", "-", "COUNT", "1")[1]
  if not entry then return "0-0" end -- Lower than any entry id.
  local entry_id = entry[1]
  return entry_id
end

read("HLEN", job_key) -- Check the type before the first write.
if redis.call("ZSCORE", jobs_key, id) then return { "ok" } end -- This call is a retry.
if shard.size.jobs >= MAX_JOBS then
  local has_room = evict_finished_job()
  if not has_room then return { "full" } end
end
if cutoff == "" then cutoff = get_newest_dead_letter_id() end
redis.call("HSET", job_key, "asked", request, "state", "waiting", "since", format_int(shard.now_ms), "upto", cutoff)
redis.call("EXPIRE", job_key, JOB_TTL_SECONDS)
redis.call("ZADD", jobs_key, "0", id)
return { "ok" }

-- update_job: claim a bulk job and record its progress, or end it on behalf of an operator.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] job       string  job id
-- ARGV[2] worker    string  "" for an operator
-- ARGV[3] state     string  waiting | running | stopped | done | failed; "" for no change
-- ARGV[4] progress  string  see core/operations/bulk_jobs.py; "" for no change
-- ARGV[5] error     string  last error; "" for none
-- then per message: id, group
-- Reply {"ok"} | {"taken"} | {"ended", state}
-- Invariants: only one live worker runs a job. It records messages before it resumes or redrives them.
--@include open_shard
--@include format_int
--@include read
--@include is_job_claimed
local FINAL_STATES, FOLLOWED_TTL_SECONDS = { stopped = true, done = true, failed = true }, "2592000"

local id, worker, state = ARGV[1], ARGV[2], ARGV[3]
local progress, error_text = ARGV[4], ARGV[5]
local shard = open_shard(KEYS[1], { "jobs", "workers" })
local prefix = shard.prefix
local job, followed = prefix .. ":job:" .. id, prefix .. ":followed:" .. id
read("HLEN", followed)
local stored_state, holder = unpack(read("HMGET", job, "state", "worker"))
if not stored_state then
  redis.call("ZREM", prefix .. ":jobs", id) -- The job has expired.
  return { "ended", "" }
end
if worker ~= "" and worker ~= holder and is_job_claimed(shard, id) then return { "taken" } end
-- Keep the progress that the worker made before it noticed the stop.
if progress ~= "" and (worker == holder or not FINAL_STATES[stored_state]) then
  redis.call("HSET", job, "progress", progress, "error", error_text)
end
if FINAL_STATES[stored_state] then return { "ended", stored_state } end
if worker ~= "" then redis.call("HSET", job, "worker", worker) end
if state ~= "" then redis.call("HSET", job, "state", state) end
if FINAL_STATES[state] then
  redis.call("HSET", job, "ended", format_int(shard.now_ms))
  redis.call("ZADD", prefix .. ":jobs", format_int(shard.now_ms), id)
  redis.call("DEL", followed)
elseif #ARGV > 5 then
  redis.call("HSET", followed, unpack(ARGV, 6))
  redis.call("EXPIRE", followed, FOLLOWED_TTL_SECONDS)
end
return { "ok" }

-- update_job: claim a bulk job and record its progress, or end it on behalf of an operator.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] job       string  job id
-- ARGV[2] worker    string  "" for an operator
-- ARGV[3] state     string  waiting | running | stopped | done | failed; "" for no change
-- ARGV[4] progress  string  see core/operations/bulk_jobs.py; "" for no change
-- ARGV[5] error     string  last error; "" for none
-- ARGV[6] claim_ms  integer for a command, which sends no heartbeats: how long its claim lasts, or 0 to give it up;
--                           "" for no change
-- then per message: id, group
-- Reply {"ok"} | {"taken"} | {"ended", state}
-- Invariants: only one live worker or command runs a job. It records messages before it resumes or redrives them.
--@include open_shard
--@include format_int
--@include read
--@include is_job_claimed
local FINAL_STATES = { stopped = true, done = true, failed = true }
local FOLLOWED_TTL_SECONDS = "2592000" -- 30 days.
local FIRST_MESSAGE_OFFSET = 7

local id = ARGV[1]
local worker = ARGV[2]
local state = ARGV[3]
local progress = ARGV[4]
local error_text = ARGV[5]
local claim_ms = ARGV[6]
local shard = open_shard(KEYS[1], { "jobs", "workers" })
local prefix = shard.prefix
local job_key = prefix .. ":job:" .. id
-- Message id → group, for the messages that the job has resumed or redriven. `jobs` reads them back.
local followed_key = prefix .. ":followed:" .. id
read("HLEN", followed_key) -- Check the type before the first write.
local marker_key = prefix .. ":marker:" .. worker
if claim_ms == "0" then
  redis.call("DEL", marker_key)
  return { "ok" }
end
local stored_state, holder = unpack(read("HMGET", job_key, "state", "worker"))
if not stored_state then
  redis.call("ZREM", prefix .. ":jobs", id) -- The job has expired.
  return { "ended", "" }
end

local is_worker = worker ~= ""
local is_holder = worker == holder
-- A worker can only take over a job whose holder is no longer registered. An operator doesn't need to hold the job.
-- A command can't wait for that, because only another worker's heartbeat removes a dead worker from the registry.
local is_command = claim_ms ~= ""
local max_silence_ms = is_command and HEARTBEAT_TIMEOUT_MS
if is_worker and not is_holder and is_job_claimed(shard, id, max_silence_ms) then return { "taken" } end
local has_ended = FINAL_STATES[stored_state]
-- After an operator has stopped the job, its worker may still report the progress that it made before it noticed.
local may_report = is_holder or not has_ended
if progress ~= "" and may_report then redis.call("HSET", job_key, "progress", progress, "error", error_text) end
if has_ended then return { "ended", stored_state } end

if is_worker then redis.call("HSET", job_key, "worker", worker) end
if is_command then redis.call("SET", marker_key, "1", "PX", claim_ms) end
if state ~= "" then redis.call("HSET", job_key, "state", state) end
if FINAL_STATES[state] then
  redis.call("HSET", job_key, "ended", format_int(shard.now_ms))
  redis.call("ZADD", prefix .. ":jobs", format_int(shard.now_ms), id) -- With an end time, `submit_job` may evict it.
  redis.call("DEL", followed_key)
elseif #ARGV >= FIRST_MESSAGE_OFFSET then
  redis.call("HSET", followed_key, unpack(ARGV, FIRST_MESSAGE_OFFSET))
  redis.call("EXPIRE", followed_key, FOLLOWED_TTL_SECONDS)
end
return { "ok" }

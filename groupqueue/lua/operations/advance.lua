-- advance: take a job and note how far it is, for the worker that carries it out; or end it, for an operator.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] job       string  its id
-- ARGV[2] worker    string  "" for an operator
-- ARGV[3] state     waiting | running | stopped | done | failed | ""   "" leaves it as it is
-- ARGV[4] progress  string  see core/operations/bulk_jobs.py; "" leaves it as it is
-- ARGV[5] error     string  the last one; "" for none
-- then per message: id, group
-- Reply {"ok"} | {"taken"} | {"ended", state}
-- Invariants: one living worker carries out a job, and notes the messages that it is about to send on their way.
--@include open_shard
--@include format_int
--@include read
--@include is_job_claimed
local ENDED, FOLLOWED_KEPT_S = { stopped = true, done = true, failed = true }, "2592000"

local shard = open_shard(KEYS[1], { "jobs", "workers" })
local prefix, id, worker, state = shard.prefix, ARGV[1], ARGV[2], ARGV[3]
local job, followed = prefix .. ":job:" .. id, prefix .. ":followed:" .. id
read("HLEN", followed)
local noted, holder = unpack(read("HMGET", job, "state", "worker"))
if not noted then
  redis.call("ZREM", prefix .. ":jobs", id) -- it was kept for long enough
  return { "ended", "" }
end
if worker ~= "" and worker ~= holder and is_job_claimed(shard, id) then return { "taken" } end
-- What its worker did until it heard of a stop counts, too.
if ARGV[4] ~= "" and (worker == holder or not ENDED[noted]) then
  redis.call("HSET", job, "progress", ARGV[4], "error", ARGV[5])
end
if ENDED[noted] then return { "ended", noted } end
if worker ~= "" then redis.call("HSET", job, "worker", worker) end
if state ~= "" then redis.call("HSET", job, "state", state) end
if ENDED[state] then
  redis.call("HSET", job, "ended", format_int(shard.now_ms))
  redis.call("ZADD", prefix .. ":jobs", format_int(shard.now_ms), id)
  redis.call("DEL", followed)
elseif #ARGV > 5 then
  redis.call("HSET", followed, unpack(ARGV, 6))
  redis.call("EXPIRE", followed, FOLLOWED_KEPT_S)
end
return { "ok" }

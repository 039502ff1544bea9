-- heartbeat: register a worker or refresh its registration.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] worker    string
-- ARGV[2] ttl_ms    integer  how long the registration lasts without another heartbeat
-- ARGV[3] schema    integer  the schema version that the worker supports
-- ARGV[4] evidence  string   from the last reply, "0" at first, or "" to skip the check for lost data
-- ARGV[5] calls     integer  the number of running calls
-- ARGV[6] report    string   the list of those calls, or "" to leave it unchanged
-- ARGV[7] tasks     string   the worker's tasks, or ""; see share_tasks in worker/_registry.lua
-- ARGV[8] fields    integer  number of pairs
-- then per field: name, value
-- With EVICT_RESULTS, the word "memory" follows.
-- Reply {"ok", stored schema version, live workers, groups without a handler, clock jump, {unclaimed job, …},
--   next evidence, time of a newly detected loss or 0, memory, other workers' tasks}; see worker/_data_loss.lua,
--   read_memory and share_tasks.
--   The clock jump is in ms, or 0; see correct_clock_jump in worker/_eligibility.lua.
--   With a `peer` field, two more values follow: peers, {shard, …}; see sample_peers in worker/_registry.lua.
--   After those comes a summary of snoozing groups if it is time to log one; see review_snoozes.
-- Invariants: expired registrations are removed, as are those from before a backward clock jump. The first
-- worker sets the schema version. Fencing tokens only increase. A delayed heartbeat does not re-register a
-- dead worker.
--@include open_shard
--@include format_int
--@include read
--@include try_read
--@include is_timestamp
--@include get_unclaimed_jobs
--@include check_evidence
--@include renew_evidence
--@include store_calls
--@include share_tasks
--@lazy record_lost_workers
--@lazy sample_peers
--@lazy review_snoozes
--@lazy may_adopt
--@lazy read_memory
--@lazy expire_links
local LINKS_PER_HEARTBEAT = 100
local MAX_CLOCK_JUMP_MS = 3660 * 86400000 -- Anything further ahead is a manual edit.
local MAX_SILENT = "100"
local ALL_FETCHES = "9007199254740992" -- Stored by `recover` when a worker has exited.

local worker, ttl_ms = ARGV[1], ARGV[2]
local schema, evidence = ARGV[3], ARGV[4]
local call_count, report = ARGV[5], ARGV[6]
local tasks = ARGV[7]
local field_count = tonumber(ARGV[8])
local wants_memory = ARGV[9 + field_count * 2] == "memory"
local shard = open_shard(KEYS[1], { "workers", "meta", "fence" })
local prefix, worker_key = shard.prefix, shard.prefix .. ":worker:" .. worker
read("HLEN", worker_key)
redis.call("HSETNX", prefix .. ":meta", "schema", schema)
-- Record workers that have stopped sending heartbeats as lost well before their entries expire, because older
-- versions of groupqueue remove expired entries without recording them.
local silent_since = format_int(shard.now_ms - math.floor(tonumber(ttl_ms) / 4))
local silent = redis.call("ZRANGE", prefix .. ":workers", silent_since, "-inf",
  "BYSCORE", "REV", "LIMIT", "0", MAX_SILENT, "WITHSCORES")
if #silent > 0 then record_lost_workers(shard, silent) end
redis.call("ZREMRANGEBYSCORE", prefix .. ":workers", "-inf", format_int(shard.now_ms - tonumber(ttl_ms)))
local latest = redis.call("ZRANGE", prefix .. ":workers", 0, 0, "REV", "WITHSCORES")[2]
if latest and tonumber(latest) > shard.now_ms then
  -- The clock has moved backwards. Claims detect this from the last token, which may be too old, so advance
  -- it.
  local last_token = tonumber(shard.size.fence or "0") or 0
  if is_timestamp(latest, shard.now_ms + MAX_CLOCK_JUMP_MS) and tonumber(latest) * 1000 > last_token then
    redis.call("SET", prefix .. ":fence", format_int(tonumber(latest) * 1000))
  end
  redis.call("ZREMRANGEBYSCORE", prefix .. ":workers", "(" .. format_int(shard.now_ms), "+inf")
end
if try_read("GET", prefix .. ":turn:" .. worker) ~= ALL_FETCHES then
  redis.call("ZADD", prefix .. ":workers", format_int(shard.now_ms), worker)
  redis.call("HSET", worker_key, unpack(ARGV, 9, 8 + field_count * 2))
  redis.call("PEXPIRE", worker_key, ttl_ms)
  if report ~= "" then store_calls(shard, worker, call_count, report) end
end
if redis.call("EXISTS", prefix .. ":links") == 1 then expire_links(shard, LINKS_PER_HEARTBEAT) end
local lost_ms = check_evidence(shard, worker, evidence)
local next_evidence = evidence ~= "" and renew_evidence(shard, worker, evidence) or ""
local jump_ms = string.match(try_read("GET", prefix .. ":clock") or "", "^%d+ (%d+) ")
local peers, behind
for offset = 9, #ARGV, 2 do
  if ARGV[offset] == "peer" then peers, behind = sample_peers(shard, worker) end
end
local snoozes = (try_read("ZCARD", prefix .. ":snoozed") or 0) > 0 and review_snoozes(shard) or nil
if snoozes then peers, behind = peers or 1, behind or {} end
local unhandled = try_read("HLEN", prefix .. ":unhandled") or 0
if unhandled > 0 and not may_adopt(shard) then unhandled = 0 end
local memory = wants_memory and read_memory() or {}
local other_tasks = share_tasks(shard, tasks)
return { "ok", redis.call("HGET", prefix .. ":meta", "schema"), redis.call("ZCARD", prefix .. ":workers"),
  unhandled, tonumber(jump_ms or "0"), get_unclaimed_jobs(shard),
  next_evidence, lost_ms, memory, other_tasks, peers, behind, snoozes }

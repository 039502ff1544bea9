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
--   The clock jump is in ms, or 0; see correct_clock_jump in worker/_clock_jumps.lua.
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
local FIRST_FIELD_OFFSET = 9
local ALL_FETCHES = "9007199254740992" -- Stored by `recover` when a worker has exited.

local worker = ARGV[1]
local ttl_ms = ARGV[2]
local schema = ARGV[3]
local evidence = ARGV[4]
local call_count = ARGV[5]
local report = ARGV[6]
local tasks = ARGV[7]
local field_count = tonumber(ARGV[8])
local fields_end = FIRST_FIELD_OFFSET + field_count * 2 - 1
local wants_memory = ARGV[fields_end + 1] == "memory"
local shard = open_shard(KEYS[1], { "workers", "meta", "fence" })
local prefix = shard.prefix
local registry = prefix .. ":workers"
local worker_key = prefix .. ":worker:" .. worker

local function expire_workers()
  -- Record workers that have stopped sending heartbeats as lost well before their entries expire, because version
  -- 0.1 may remove expired entries without recording them.
  local silent_since = format_int(shard.now_ms - math.floor(tonumber(ttl_ms) / 4))
  local silent = redis.call("ZRANGE", registry, silent_since, "-inf",
    "BYSCORE", "REV", "LIMIT", "0", MAX_SILENT, "WITHSCORES")
  if #silent > 0 then record_lost_workers(shard, silent) end
  redis.call("ZREMRANGEBYSCORE", registry, "-inf", format_int(shard.now_ms - tonumber(ttl_ms)))
end

-- A heartbeat from the future means that the clock has moved backwards.
local function remove_future_heartbeats()
  local latest_score = redis.call("ZRANGE", registry, 0, 0, "REV", "WITHSCORES")[2]
  if not latest_score or tonumber(latest_score) <= shard.now_ms then return end
  -- Claims detect a jump from the last token. In an idle queue that token may be too old, so advance it.
  local last_token = tonumber(shard.size.fence or "0") or 0
  local latest_us = tonumber(latest_score) * 1000
  if is_timestamp(latest_score, shard.now_ms + MAX_CLOCK_JUMP_MS) and latest_us > last_token then
    redis.call("SET", prefix .. ":fence", format_int(latest_us))
  end
  redis.call("ZREMRANGEBYSCORE", registry, "(" .. format_int(shard.now_ms), "+inf")
end

local function register_worker()
  local has_exited = try_read("GET", prefix .. ":turn:" .. worker) == ALL_FETCHES
  if has_exited then return end
  redis.call("ZADD", registry, format_int(shard.now_ms), worker)
  redis.call("HSET", worker_key, unpack(ARGV, FIRST_FIELD_OFFSET, fields_end))
  redis.call("PEXPIRE", worker_key, ttl_ms)
  if report ~= "" then store_calls(shard, worker, call_count, report) end
end

local function has_field(name)
  for offset = FIRST_FIELD_OFFSET, fields_end, 2 do
    if ARGV[offset] == name then return true end
  end
  return false
end

-- Return the size of the clock jump that correct_clock_jump has recorded, or 0.
local function read_jump_ms()
  local jump_ms = string.match(try_read("GET", prefix .. ":clock") or "", "^%d+ (%d+) ")
  return tonumber(jump_ms or "0")
end

-- Return the number of groups in `unhandled`, or 0 if it isn't worth calling `adopt`.
local function count_unhandled()
  local count = try_read("HLEN", prefix .. ":unhandled") or 0
  if count > 0 and may_adopt(shard) then return count end
  return 0
end

read("HLEN", worker_key) -- Type check before the first write.
redis.call("HSETNX", prefix .. ":meta", "schema", schema)
expire_workers()
remove_future_heartbeats()
register_worker()
if redis.call("EXISTS", prefix .. ":links") == 1 then
  -- Finding a task in a concurrent group needs the flags. Unlike open_shard, try_read tolerates a damaged `paused`
  -- key, which must not stop heartbeats.
  shard.flags = try_read("HGET", prefix .. ":paused", "") or ""
  expire_links(shard, LINKS_PER_HEARTBEAT)
end

local lost_ms = check_evidence(shard, worker, evidence)
local next_evidence = ""
if evidence ~= "" then next_evidence = renew_evidence(shard, worker, evidence) end
local jump_ms = read_jump_ms()

local peers, behind, snoozes
if has_field("peer") then peers, behind = sample_peers(shard, worker) end
if (try_read("ZCARD", prefix .. ":snoozed") or 0) > 0 then snoozes = review_snoozes(shard) end
if snoozes and not peers then
  -- A reply ends at its first nil, so the values before the snoozes need placeholders.
  peers = 1
  behind = {}
end

local unhandled = count_unhandled()
local memory = wants_memory and read_memory() or {}
local other_tasks = share_tasks(shard, tasks)
local stored_schema = redis.call("HGET", prefix .. ":meta", "schema")
local live_workers = redis.call("ZCARD", registry)
local unclaimed_jobs = get_unclaimed_jobs(shard)
return { "ok", stored_schema, live_workers, unhandled, jump_ms, unclaimed_jobs, next_evidence, lost_ms, memory,
  other_tasks, peers, behind, snoozes }

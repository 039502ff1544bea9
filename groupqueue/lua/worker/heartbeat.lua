-- heartbeat: register a worker or refresh its registration.
-- Because every worker calls it periodically, it also does the shard's housekeeping and reports the shard's status.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] worker    string
-- ARGV[2] ttl_ms    integer  how long the registration lasts without another heartbeat
-- ARGV[3] schema    integer  the schema version that the worker supports
-- ARGV[4] evidence  string   what the shard had stored at the last heartbeat, which reveals lost writes. It is the last
--                            reply's `next_evidence`, "0" if there is none yet, or "" to skip the check
-- ARGV[5] calls     integer  the number of running calls
-- ARGV[6] report    string   the list of those calls, or "" to leave it unchanged
-- ARGV[7] tasks     string   the worker's tasks, or ""; see share_tasks in worker/_registry.lua
-- ARGV[8] fields    integer  number of pairs
-- then per field: name, value
-- The fields are the worker's status, which is stored in `worker:<worker>`. Workers that divide a queue's shards
-- between them send the same value in the field `peer`.
-- With EVICT_RESULTS, the word "memory" follows, which requests the server's memory use.
-- Reply {"ok", and then these values in order}
--   stored_schema   the shard's schema version
--   live_workers    the number of registered workers
--   unhandled       the number of groups that wait for a handler or a paused topic; see count_unhandled
--   jump_ms         how far the server's clock has jumped backwards, or 0; see worker/_clock_jumps.lua
--   unclaimed_jobs  {id, …} of the unfinished bulk jobs that no live worker is running
--   next_evidence   the `evidence` for the next heartbeat; see worker/_data_loss.lua
--   lost_ms         when a loss of writes was detected, or 0 if there was none since `evidence`
--   memory          see read_memory; {} if it wasn't requested
--   other_tasks     the other workers' lists of tasks that differ from `tasks`, or 0 if they can't be read
--   peers           optional; the approximate number of live workers with the same `peer`, including this worker
--   behind          optional; {shard number, …} of the shards on which other workers report a backlog
--   snoozes         optional; a summary of the snoozing groups, if it is time to log one; see review_snoozes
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
  -- Claims detect a jump by comparing the clock with `fence`, the last fencing token, which is a time in µs. In an
  -- idle queue that token may be too old to show the jump, so advance it to the latest heartbeat.
  local last_token = tonumber(shard.size.fence or "0") or 0
  local latest_us = tonumber(latest_score) * 1000
  if is_timestamp(latest_score, shard.now_ms + MAX_CLOCK_JUMP_MS) and latest_us > last_token then
    redis.call("SET", prefix .. ":fence", format_int(latest_us))
  end
  redis.call("ZREMRANGEBYSCORE", registry, "(" .. format_int(shard.now_ms), "+inf")
end

-- Store the worker's heartbeat and status, unless the call was delayed until after the worker's exit. `turn:<worker>`
-- is the number of the worker's last abandoned fetch, and an exit abandons them all.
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
  -- `clock` starts with "<time of the last correction> <jump_ms> ".
  local jump_ms = string.match(try_read("GET", prefix .. ":clock") or "", "^%d+ (%d+) ")
  return tonumber(jump_ms or "0")
end

-- Return the number of groups in `unhandled`, which prompts the worker to resume them with `adopt`. Return 0 if they
-- all appear to wait for topics that are still paused.
local function count_unhandled()
  local count = try_read("HLEN", prefix .. ":unhandled") or 0
  if count > 0 and may_adopt(shard) then return count end
  return 0
end

-- A link points from a duplicate or superseded task to the task that runs in its place; see tasks/_links.lua. Check
-- some links, and set the final TTL of each link whose target has finished.
local function expire_task_links()
  if redis.call("EXISTS", prefix .. ":links") == 0 then return end
  -- Finding a task in a concurrent group needs the queue's flags, which are in the empty field of `paused`. Unlike
  -- open_shard, try_read tolerates a damaged `paused` key, which must not stop heartbeats.
  shard.flags = try_read("HGET", prefix .. ":paused", "") or ""
  expire_links(shard, LINKS_PER_HEARTBEAT)
end

-- Record a loss if the shard contradicts `evidence`, and then issue new evidence. Return `lost_ms` and `next_evidence`.
local function detect_data_loss()
  if evidence == "" then return 0, "" end
  local lost_ms = check_evidence(shard, worker, evidence)
  local next_evidence = renew_evidence(shard, worker, evidence)
  return lost_ms, next_evidence
end

-- Return the reply's `peers`, `behind` and `snoozes`. Values that are nil are omitted from the reply.
local function collect_optional_values()
  local peers, behind, snoozes
  if has_field("peer") then peers, behind = sample_peers(shard, worker) end
  local has_snoozes = (try_read("ZCARD", prefix .. ":snoozed") or 0) > 0
  -- This also prunes `snoozed`. At most one worker per hour receives a summary.
  if has_snoozes then snoozes = review_snoozes(shard) end
  if snoozes and not peers then
    -- A reply ends at its first nil, so fill the gap with the values for a worker that is alone.
    peers = 1
    behind = {}
  end
  return peers, behind, snoozes
end

read("HLEN", worker_key) -- Type check before the first write.
redis.call("HSETNX", prefix .. ":meta", "schema", schema)
expire_workers()
remove_future_heartbeats()
register_worker()
expire_task_links()

local lost_ms, next_evidence = detect_data_loss()
local jump_ms = read_jump_ms()
local peers, behind, snoozes = collect_optional_values()
local unhandled = count_unhandled()
local memory = wants_memory and read_memory() or {}
local other_tasks = share_tasks(shard, tasks) -- Also stores `tasks` for the other workers.
local stored_schema = redis.call("HGET", prefix .. ":meta", "schema")
local live_workers = redis.call("ZCARD", registry)
local unclaimed_jobs = get_unclaimed_jobs(shard)
return { "ok", stored_schema, live_workers, unhandled, jump_ms, unclaimed_jobs, next_evidence, lost_ms, memory,
  other_tasks, peers, behind, snoozes }

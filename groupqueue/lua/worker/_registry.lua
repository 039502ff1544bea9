-- Look up live workers and the bulk jobs they are running, and keep a record of lost workers.
--
-- `workers` maps each worker to the time of its last heartbeat, and the hash `worker:<worker>` is its status. A lost
-- worker has stopped sending heartbeats without unregistering.

--@define record_lost_workers
-- Add workers to `workers:lost` and keep their status until an hour after their last heartbeat. `entries` is
-- {worker, heartbeat time, …}. Only shard 0 keeps this record, because it alone receives every heartbeat.
-- An entry is ignored while its worker is registered or once its status is gone, so a worker that recovers
-- doesn't have to remove it. The record is only for display, so a wrong type is left for the audit to report.
--@include format_int
--@include try_read
local function record_lost_workers(shard, entries)
  local RETENTION_MS = 3600000
  local MAX_RECORDED = 100
  local key = shard.prefix .. ":workers:lost"
  local is_shard_zero = string.sub(shard.prefix, -3) == ":0}" -- A prefix ends with "{<queue>:<shard>}".
  if #entries == 0 or not is_shard_zero or not try_read("ZCARD", key) then return end

  local members = {} -- {heartbeat time, worker, …} for ZADD.
  for index = 1, #entries, 2 do
    local worker = entries[index]
    local seen_ms = tonumber(entries[index + 1])
    if seen_ms > shard.now_ms - RETENTION_MS and seen_ms <= shard.now_ms then
      members[#members + 1] = format_int(seen_ms)
      members[#members + 1] = worker
    end
  end
  if #members == 0 then return end
  local changed = redis.call("ZADD", key, "CH", unpack(members))
  if changed == 0 then return end -- An earlier call has recorded them all.

  for index = 1, #members, 2 do
    local seen_ms = tonumber(members[index])
    local worker = members[index + 1]
    local status_key = shard.prefix .. ":worker:" .. worker
    -- If the status has already expired, store a minimal status, or the entry would be ignored.
    if try_read("HLEN", status_key) == 0 then redis.call("HSET", status_key, "state", "lost") end
    redis.call("PEXPIRE", status_key, format_int(seen_ms + RETENTION_MS - shard.now_ms))
  end
  -- Keep only the MAX_RECORDED latest workers.
  local excess = redis.call("ZRANGE", key, "0", format_int(-MAX_RECORDED - 1))
  if #excess > 0 then redis.call("ZREM", key, unpack(excess)) end
  redis.call("PEXPIRE", key, format_int(RETENTION_MS))
end

--@define store_calls
-- Replace the report of a worker's running calls. It lasts as long as the record of a lost worker.
local function store_calls(shard, worker, call_count, report)
  local RETENTION_MS = "3600000"
  local key = shard.prefix .. ":worker:" .. worker .. ":calls"
  redis.call("DEL", key)
  redis.call("HSET", key, "count", call_count, "report", report)
  redis.call("PEXPIRE", key, RETENTION_MS)
end

--@define share_tasks
-- Record a worker's list of tasks, which is opaque and the same in all workers of a release. Return the lists that
-- differ from it, or 0 if the key is damaged. A list is kept for a minute, which allows for a restart.
--@include format_int
--@include try_read
local function share_tasks(shard, tasks)
  local RETENTION_MS = 60000
  local key = shard.prefix .. ":tasks"
  local size = try_read("ZCARD", key)
  if not size then return 0 end
  if tasks ~= "" then
    redis.call("ZADD", key, format_int(shard.now_ms), tasks)
    redis.call("PEXPIRE", key, format_int(RETENTION_MS))
  end
  local others = {}
  if size == 0 then return others end
  redis.call("ZREMRANGEBYSCORE", key, "-inf", format_int(shard.now_ms - RETENTION_MS))
  for _, list in ipairs(redis.call("ZRANGE", key, "-inf", "+inf", "BYSCORE")) do
    if list ~= tasks then others[#others + 1] = list end
  end
  return others
end

--@define sample_peers
-- Return what a worker needs to choose its shards: the estimated number of live workers with the same `peer`
-- field (including itself), and the shards that other workers report in `behind`.
-- Peers divide a queue's shards between them. `behind` names a shard with a backlog, which other workers should poll.
-- Cost: samples at most the 64 latest heartbeats, regardless of the number of workers.
--@include format_int
--@include try_read
local function sample_peers(shard, worker)
  local MAX_PEER_SILENCE_MS = 11000
  local MAX_SAMPLED = "64"
  local MAX_MATCHES = 8
  local registry = shard.prefix .. ":workers"
  local since = format_int(shard.now_ms - MAX_PEER_SILENCE_MS)
  local peer = redis.call("HGET", shard.prefix .. ":worker:" .. worker, "peer")
  local sampled = 0
  local matches = 0
  local behind = {}
  for _, other in ipairs(redis.call("ZRANGE", registry, "+inf", since, "BYSCORE", "REV", "LIMIT", "0", MAX_SAMPLED)) do
    if other ~= worker then
      local fields = try_read("HMGET", shard.prefix .. ":worker:" .. other, "peer", "behind") or {}
      local other_peer, behind_shard = unpack(fields)
      sampled = sampled + 1
      if other_peer == peer then matches = matches + 1 end
      local is_shard_number = string.find(behind_shard or "", "^%d%d?%d?$")
      if is_shard_number then behind[#behind + 1] = tonumber(behind_shard) end
      if matches == MAX_MATCHES then break end
    end
  end
  local others = redis.call("ZCOUNT", registry, since, "+inf") - 1
  local other_peers = math.floor(others * matches / math.max(sampled, 1)) -- Extrapolated from the sample.
  return 1 + other_peers, behind
end

--@define is_job_claimed
-- Return whether a live worker or a command is running a bulk job. A worker counts while it is registered and, if
-- `max_silence_ms` is given, has sent a heartbeat within that time. A command counts while it has a marker.
local function is_job_claimed(shard, id, max_silence_ms)
  -- Use pcall so that a damaged job cannot break heartbeats.
  local worker = redis.pcall("HGET", shard.prefix .. ":job:" .. id, "worker")
  if type(worker) == "table" then return true end -- No worker should start a damaged job.
  if not worker then return false end
  local heard_ms = redis.call("ZSCORE", shard.prefix .. ":workers", worker)
  if not heard_ms then return redis.call("EXISTS", shard.prefix .. ":marker:" .. worker) == 1 end
  return not max_silence_ms or shard.now_ms - tonumber(heard_ms) < max_silence_ms
end

--@define get_unclaimed_jobs
-- Return the ids of unfinished bulk jobs that no live worker is running.
--@include try_read
--@include is_job_claimed
local function get_unclaimed_jobs(shard)
  local jobs = shard.prefix .. ":jobs"
  local unclaimed = {}
  if (try_read("ZCARD", jobs) or 0) == 0 then return unclaimed end
  local UNFINISHED = "0" -- The score of any other job is its end time.
  for _, id in ipairs(redis.call("ZRANGE", jobs, UNFINISHED, UNFINISHED, "BYSCORE", "LIMIT", "0", "100")) do
    if not is_job_claimed(shard, id) then unclaimed[#unclaimed + 1] = id end
  end
  return unclaimed
end

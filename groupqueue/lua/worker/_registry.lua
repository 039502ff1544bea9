-- Look up live workers and the bulk jobs they are running.

--@define sample_peers
-- sample_peers: what a worker has to know of the others to choose the shards that it watches. Returns about how many
-- living workers have the same field `peer`, itself included, and the shards in the others' field `behind`.
-- Cost: both are judged by the latest heartbeats, 64 at most, whatever the size of the fleet.
--@include format_int
--@include try_read
local function sample_peers(shard, worker)
  local SILENT_MS, MAX_ASKED, ENOUGH_ALIKE = 11000, "64", 8
  local registry, since = shard.prefix .. ":workers", format_int(shard.now_ms - SILENT_MS)
  local own = redis.call("HGET", shard.prefix .. ":worker:" .. worker, "peer")
  local asked, alike, behind = 0, 0, {}
  for _, other in ipairs(redis.call("ZRANGE", registry, "+inf", since, "BYSCORE", "REV", "LIMIT", "0", MAX_ASKED)) do
    if other ~= worker then
      local told = try_read("HMGET", shard.prefix .. ":worker:" .. other, "peer", "behind") or {}
      asked = asked + 1
      if told[1] == own then alike = alike + 1 end
      if string.find(told[2] or "", "^%d%d?%d?$") then behind[#behind + 1] = tonumber(told[2]) end
      if alike == ENOUGH_ALIKE then break end
    end
  end
  local others = redis.call("ZCOUNT", registry, since, "+inf") - 1
  return 1 + math.floor(others * alike / math.max(asked, 1)), behind
end

--@define is_job_claimed
-- is_job_claimed: whether a living worker carries out an operator's job; then no other may.
local function is_job_claimed(shard, id)
  -- pcall, since heartbeats must not end here.
  local worker = redis.pcall("HGET", shard.prefix .. ":job:" .. id, "worker")
  return type(worker) == "table" or (worker and redis.call("ZSCORE", shard.prefix .. ":workers", worker) ~= false)
end

--@define get_unclaimed_jobs
-- get_unclaimed_jobs: the ids of the operators' jobs that are open and that no living worker carries out.
--@include try_read
--@include is_job_claimed
local function get_unclaimed_jobs(shard)
  local jobs, free = shard.prefix .. ":jobs", {}
  if (try_read("ZCARD", jobs) or 0) == 0 then return free end
  for _, id in ipairs(redis.call("ZRANGE", jobs, "0", "0", "BYSCORE", "LIMIT", "0", "100")) do
    if not is_job_claimed(shard, id) then free[#free + 1] = id end
  end
  return free
end

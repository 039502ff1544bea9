-- Look up live workers and the bulk jobs they are running.

--@define fleet_of
-- fleet_of: what a worker has to know of the others to choose the shards that it watches. Returns about how many
-- living workers have the same field `peer`, itself included, and the shards in the others' field `behind`.
-- Cost: both are judged by the latest heartbeats, 64 at most, whatever the size of the fleet.
--@include digits
--@include read_if_fit
local function fleet_of(shard, worker)
  local SILENT_MS, MOST_ASKED, ENOUGH_ALIKE = 11000, "64", 8
  local registry, since = shard.prefix .. ":workers", digits(shard.now_ms - SILENT_MS)
  local own = redis.call("HGET", shard.prefix .. ":worker:" .. worker, "peer")
  local asked, alike, behind = 0, 0, {}
  for _, other in ipairs(redis.call("ZRANGE", registry, "+inf", since, "BYSCORE", "REV", "LIMIT", "0", MOST_ASKED)) do
    if other ~= worker then
      local told = read_if_fit("HMGET", shard.prefix .. ":worker:" .. other, "peer", "behind") or {}
      asked = asked + 1
      if told[1] == own then alike = alike + 1 end
      if string.find(told[2] or "", "^%d%d?%d?$") then behind[#behind + 1] = tonumber(told[2]) end
      if alike == ENOUGH_ALIKE then break end
    end
  end
  local others = redis.call("ZCOUNT", registry, since, "+inf") - 1
  return 1 + math.floor(others * alike / math.max(asked, 1)), behind
end

--@define is_taken
-- is_taken: whether a living worker carries out an operator's job; then no other may.
local function is_taken(shard, id)
  -- pcall, since heartbeats must not end here.
  local worker = redis.pcall("HGET", shard.prefix .. ":job:" .. id, "worker")
  return type(worker) == "table" or (worker and redis.call("ZSCORE", shard.prefix .. ":workers", worker) ~= false)
end

--@define free_jobs
-- free_jobs: the ids of the operators' jobs that are open and that no living worker carries out.
--@include read_if_fit
--@include is_taken
local function free_jobs(shard)
  local jobs, free = shard.prefix .. ":jobs", {}
  if (read_if_fit("ZCARD", jobs) or 0) == 0 then return free end
  for _, id in ipairs(redis.call("ZRANGE", jobs, "0", "0", "BYSCORE", "LIMIT", "0", "100")) do
    if not is_taken(shard, id) then free[#free + 1] = id end
  end
  return free
end

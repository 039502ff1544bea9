-- repair: run the checks of `check_integrity` and atomically repair the faults they find.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] kind    string   group | message (scheduled) | key | worker | queue | flags | places:<group> (its
--                          subgroups) | backlog (the name is "<tier> <messages>")
-- ARGV[2] count   integer  number of names, 1..100
-- then per name: name
-- Reply {names checked, {{name, repaired fault code, detail}, …}}; the caller resends any unchecked names
-- Invariants: valid data is unchanged. No message is deleted, and each group keeps its order.
--@include open_shard
--@include find_faults
--@include reset_read_budget
--@include repair_group
--@include repair_message
--@include repair_queue
--@include classify_key
--@include find_invalid_counters
--@include find_invalid_value
--@include offer_slot
--@include is_integer
--@include wake_worker
local DEFAULT_TTL_MS = "3600000"

local qualified_kind, count = ARGV[1], tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "doomed", "wide",
  "rates", "backlog", "stats", "meta", "fence", "wake", "scheduled", "scheduled:data", "scheduled:held",
  "scheduled:dedup", "workers", "dead", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
shard.size.holding = shard.size["scheduled:held"] -- open_shard may report 0 if data is missing.
reset_read_budget(shard)

-- Each function returns the faults that it repaired.
local repairers = {}

local function repair_group_faults(faults, state)
  local has_fault = {}
  for _, fault in ipairs(faults) do has_fault[fault[1]] = true end
  if #faults > 0 then repair_group(shard, state, has_fault) end
  return faults
end

function repairers.group(name)
  return repair_group_faults(find_faults(shard, "group", name))
end

local function check_and_repair(kind, name, repair_fault)
  local faults, state = find_faults(shard, kind, name)
  local repaired = {}
  for _, fault in ipairs(faults) do
    if repair_fault(state, fault) then table.insert(repaired, fault) end
  end
  return repaired
end

function repairers.message(name)
  return check_and_repair("message", name, function(state, fault) return repair_message(shard, state, fault[1]) end)
end

function repairers.queue(name)
  return check_and_repair("queue", name,
    function(state, fault) return repair_queue(shard, state, fault[1], fault[2]) end)
end

function repairers.flags(name)
  return check_and_repair("flags", name,
    function(state, fault) return repair_queue(shard, state, fault[1], fault[2]) end)
end

-- The caller supplies the count when there are too many groups to count in one call.
function repairers.backlog(name)
  local tier, messages = string.match(name, "^([0-4]) (%d+)$")
  local stored = redis.call("HGET", shard.prefix .. ":backlog", tier) or "0"
  if is_integer(stored) then return {} end
  redis.call("HSET", shard.prefix .. ":backlog", tier, messages)
  return { { "wrong-backlog", tier .. ", " .. string.sub(stored, 1, 50) .. ", " .. messages, "" } }
end

function repairers.worker(name)
  return check_and_repair("worker", name, function(worker)
    -- A live worker registers again with its next heartbeat.
    return redis.call("ZREM", shard.prefix .. ":workers", worker) == 1
  end)
end

function repairers.places(member, parent)
  local faults, state = find_faults(shard, "places:" .. parent, member)
  if state then return repair_group_faults(faults, state) end
  for _, fault in ipairs(faults) do
    redis.call("ZREM", shard.prefix .. ":places:" .. parent, fault[2])
    offer_slot(shard, parent)
  end
  return faults
end

function repairers.key(name)
  local key = shard.prefix .. ":" .. name
  local kind, expires, family = classify_key(name)
  local repaired = {}
  if not expires or redis.call("TYPE", key).ok ~= kind then return repaired end
  local value = find_invalid_value(shard, name, family)
  if value then
    redis.call("DEL", key)
    return { { "bad-value", value } }
  end
  if redis.call("PTTL", key) == -1 then
    redis.call("PEXPIRE", key, DEFAULT_TTL_MS)
    table.insert(repaired, { "no-expiry", "" })
  end
  for _, counter in ipairs(family == "stats" and find_invalid_counters(key) or {}) do
    redis.call("HDEL", key, counter[1])
    table.insert(repaired, { "bad-counter", table.concat(counter, " ") })
  end
  return repaired
end

local checked, repaired = 0, {}
local kind, parent = string.match(qualified_kind, "^(%a+):?(.*)$")
for number = 1, count do
  if shard.read_budget <= 0 or shard.read_budget_bytes <= 0 then break end
  local name = ARGV[number + 2]
  for _, fault in ipairs(repairers[kind](name, parent)) do
    table.insert(repaired, { fault[3] or name, fault[1], fault[2] })
  end
  checked = checked + 1
end
if #repaired > 0 then wake_worker(shard) end
return { checked, repaired }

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
--@include new_fault
local DEFAULT_TTL_MS = "3600000"

local kind, slots_group = string.match(ARGV[1], "^(%a+):?(.*)$") -- Only "places:<group>" has a group.
local count = tonumber(ARGV[2])
local names = { unpack(ARGV, 3, count + 2) }
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "doomed", "wide",
  "rates", "backlog", "stats", "meta", "fence", "wake", "scheduled", "scheduled:data", "scheduled:held",
  "scheduled:dedup", "workers", "dead", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
-- open_shard infers that there are no holding messages from the sizes of other keys, which may be damaged.
shard.size.holding = shard.size["scheduled:held"]
reset_read_budget(shard)

local function repair_group_faults(faults, state)
  if #faults == 0 then return end
  local has_fault = {}
  for _, fault in ipairs(faults) do has_fault[fault.code] = true end
  repair_group(shard, state, has_fault)
end

-- There is a repairer for each kind. It checks one name, and returns the faults that it repaired.
local repairers = {}

function repairers.group(group)
  local faults, state = find_faults(shard, "group", group)
  repair_group_faults(faults, state)
  return faults
end

function repairers.message(id)
  local faults, state = find_faults(shard, "message", id)
  local repaired = {}
  for _, fault in ipairs(faults) do
    local is_repaired = repair_message(shard, state, fault.code)
    if is_repaired then table.insert(repaired, fault) end
  end
  return repaired
end

function repairers.queue(name)
  local faults, state = find_faults(shard, kind, name)
  local repaired = {}
  for _, fault in ipairs(faults) do
    local is_repaired = repair_queue(shard, state, fault)
    if is_repaired then table.insert(repaired, fault) end
  end
  return repaired
end

repairers.flags = repairers.queue -- The kind "flags" finds a subset of the queue's faults.

-- The caller supplies a tier's message count when there are too many groups to count in one call. That count is only
-- approximate, so it never replaces a stored number.
function repairers.backlog(tier_and_count)
  local tier, messages = string.match(tier_and_count, "^([0-4]) (%d+)$")
  local stored = redis.call("HGET", shard.prefix .. ":backlog", tier) or "0"
  if is_integer(stored) then return {} end
  redis.call("HSET", shard.prefix .. ":backlog", tier, messages)
  local detail = tier .. ", " .. string.sub(stored, 1, MAX_FAULT_DETAIL) .. ", " .. messages
  return { new_fault("wrong-backlog", detail, "") } -- The empty subject stands for the queue.
end

function repairers.worker(worker)
  local faults = find_faults(shard, "worker", worker)
  -- A live worker registers again with its next heartbeat.
  if #faults > 0 then redis.call("ZREM", shard.prefix .. ":workers", worker) end
  return faults
end

-- `places:<group>` lists a concurrent group's subgroups. find_faults only returns a state for an empty subgroup.
function repairers.places(member)
  local faults, subgroup_state = find_faults(shard, "places:" .. slots_group, member)
  if subgroup_state then
    repair_group_faults(faults, subgroup_state)
  elseif #faults > 0 then -- The member isn't a subgroup of this group, so free its slot.
    redis.call("ZREM", shard.prefix .. ":places:" .. slots_group, member)
    offer_slot(shard, slots_group)
  end
  return faults
end

-- Only temporary keys of the right type are repaired. Any other key may hold data that an operator should see first.
function repairers.key(name)
  local key = shard.prefix .. ":" .. name
  local expected = classify_key(name)
  if not expected or not expected.must_expire then return {} end
  if redis.call("TYPE", key).ok ~= expected.type then return {} end
  local invalid_value = find_invalid_value(shard, name, expected.family)
  if invalid_value then
    redis.call("DEL", key)
    return { new_fault("bad-value", invalid_value) }
  end

  local repaired = {}
  if redis.call("PTTL", key) == PTTL_NEVER_EXPIRES then
    redis.call("PEXPIRE", key, DEFAULT_TTL_MS)
    table.insert(repaired, new_fault("no-expiry"))
  end
  if expected.family == "stats" then
    for _, counter in ipairs(find_invalid_counters(key)) do
      redis.call("HDEL", key, counter.name)
      table.insert(repaired, new_fault("bad-counter", counter.name .. " " .. counter.value))
    end
  end
  return repaired
end

local checked = 0
local rows = {}
for _, name in ipairs(names) do
  if shard.read_budget <= 0 or shard.read_budget_bytes <= 0 then break end
  local repaired = repairers[kind](name)
  for _, fault in ipairs(repaired) do table.insert(rows, { fault.subject or name, fault.code, fault.detail }) end
  checked = checked + 1
end
if #rows > 0 then wake_worker(shard) end
return { checked, rows }

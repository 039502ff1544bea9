-- leased: read the messages of the given groups that workers have leased.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of groups, 1..200
-- then per group: group
-- Reply {{{fencing token, worker, element}, …}, …}, with a list for each group
-- Invariants: read-only. Batches are left out, because only the worker knows which of their messages is running. The
-- lists are cut after about 2,000 leases or 4 MB in total.
--@include open_shard
--@include reset_read_budget
--@include try_read
--@include get_subgroups
--@include get_batch_size
local count = tonumber(ARGV[1])
local shard = open_shard(KEYS[1], { "holders", "paused" })
local prefix = shard.prefix
reset_read_budget(shard)

local function has_room()
  return shard.read_budget > 0 and shard.read_budget_bytes > 0
end

local function add_lease(rows, name)
  shard.read_budget = shard.read_budget - 1
  local token = try_read("GET", prefix .. ":lock:" .. name)
  if not token or get_batch_size(shard, name) > 1 then return end
  local element = try_read("LINDEX", prefix .. ":q:" .. name, "0") or ""
  shard.read_budget_bytes = shard.read_budget_bytes - #element
  table.insert(rows, { token, redis.call("HGET", prefix .. ":holders", name) or "", element })
end

local function read_leases(group)
  local rows = {}
  if not has_room() then return rows end
  add_lease(rows, group)
  for _, subgroup in ipairs(get_subgroups(shard, group, SLOT_IN_FLIGHT)) do
    if not has_room() then break end
    add_lease(rows, subgroup)
  end
  return rows
end

local reply = {}
for number = 1, count do reply[number] = read_leases(ARGV[1 + number]) end
return reply

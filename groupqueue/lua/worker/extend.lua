-- extend: add the next messages of their groups to active leases.
-- Scripts cannot read topics, so a worker claims heads and then extends the leases of batch handlers.
-- FLAGS allow-oom
-- KEYS[1] prefix         routing key of the shard
-- ARGV[1] visibility_ms  integer  lease duration; determines the TTL of `batch:<group>`
-- ARGV[2] max_messages   integer  messages to add in total, 0..10000
-- ARGV[3] max_bytes      integer  approximate bytes to add in total, up to 4 MB
-- ARGV[4] queue_rate     string   "<interval in µs> <burst>", or "" for no limit
-- ARGV[5] group_rate     string   same format as queue_rate
-- ARGV[6] count          integer  number of leases, 1..400
-- then per lease: group, token, size, max_size
-- Reply {{number, element, …}, …} for the leases that changed, numbered from 1. A single "" in place of the
-- elements marks an isolated head; see extend_batch.
-- Invariants: extending requires the token and the lease's current size. Deadlines are unchanged. Nothing is
-- added that a claim could not lease now.
--@include open_shard
--@include try_read
--@include has_flag
--@include increment_stat
--@include isolate_batch
--@include append_batch
--@lazy get_width
--@lazy get_rate
--@lazy get_allowance
--@lazy consume_rate
local shard = open_shard(KEYS[1], { "attempts", "paused", "scheduled" })
local visibility_ms, budget = tonumber(ARGV[1]), tonumber(ARGV[2])
local default_queue_rate, default_group_rate, count = ARGV[4], ARGV[5], tonumber(ARGV[6])
local prefix, rows, total = shard.prefix, {}, 0
shard.lease_budget_bytes = tonumber(ARGV[3])

local function find_rate(group, default)
  return (shard.flags ~= "" or default ~= "") and get_rate(shard, group, default)
end

local function is_extendable(group)
  if (try_read("LLEN", prefix .. ":q:" .. group) or 0) < 2 then return false end
  if redis.call("HGET", prefix .. ":attempts", group) ~= "1" then return false end
  if shard.size.paused == 0 then return true end
  if has_flag(shard, "moving") and redis.call("HEXISTS", prefix .. ":moving", group) == 1 then return false end
  return redis.call("HEXISTS", prefix .. ":paused", group) == 0 and not get_width(shard, group)
end

local function extend(number, group, token, size, max_size)
  local rate, row = find_rate(group, default_group_rate), { number }
  local limit = math.min(max_size, size + budget - total)
  if rate then limit = math.min(limit, size + get_allowance(shard, rate)) end
  local added = append_batch(shard, row, group, token, size, limit, visibility_ms)
  if added == 0 then return end
  if rate then consume_rate(shard, rate, added) end
  total = total + added
  rows[#rows + 1] = row
end

local queue_rate = find_rate("", default_queue_rate)
if queue_rate then budget = math.min(budget, (get_allowance(shard, queue_rate))) end
if has_flag(shard, "stopped") then budget = 0 end
local keys = {}
for number = 1, count do
  keys[number * 2 - 1] = prefix .. ":lock:" .. ARGV[number * 4 + 3]
  keys[number * 2] = prefix .. ":batch:" .. ARGV[number * 4 + 3]
end
local stored = redis.call("MGET", unpack(keys))
for number = 1, count do
  local group, token, size, max_size = unpack(ARGV, number * 4 + 3, number * 4 + 6)
  local lock, record = stored[number * 2 - 1], stored[number * 2]
  if lock == token then
    local own_size = record and string.match(record, "^(%d+) " .. token .. "$")
    if record and not own_size and size == "1" and isolate_batch(shard, group, record) then
      rows[#rows + 1] = { number, "" }
    elseif total < budget and size == (own_size or "1") and is_extendable(group) then
      extend(number, group, token, tonumber(size), tonumber(max_size))
    end
  end
end
if total > 0 then
  increment_stat(shard, "delivered", total)
  if queue_rate then consume_rate(shard, queue_rate, total) end
end
return rows

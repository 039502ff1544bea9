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
-- elements marks an isolated head, which must run alone because its batch crashed or was split.
-- `size` is the number of messages that a lease has, and `max_size` the number that it may grow to.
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
local FIXED_ARGUMENTS = 6
local ARGUMENTS_PER_LEASE = 4

local visibility_ms = tonumber(ARGV[1])
local max_messages = tonumber(ARGV[2])
local max_bytes = tonumber(ARGV[3])
local default_queue_rate = ARGV[4]
local default_group_rate = ARGV[5]
local count = tonumber(ARGV[6])
local shard = open_shard(KEYS[1], { "attempts", "paused", "scheduled" })
local prefix = shard.prefix
shard.lease_budget_bytes = max_bytes -- append_batch deducts from this.
local rows = {}
local total_added = 0

-- Like get_rate, but faster for a queue that has neither overrides nor a default.
local function find_rate(group, default)
  if shard.flags == "" and default == "" then return nil end
  return get_rate(shard, group, default)
end

local function is_extendable(group)
  local depth = try_read("LLEN", prefix .. ":q:" .. group) or 0
  if depth < 2 then return false end
  -- A redelivered head is never batched.
  if redis.call("HGET", prefix .. ":attempts", group) ~= "1" then return false end
  if shard.size.paused == 0 then return true end -- There are no pauses and no flags.
  local is_migrating = has_flag(shard, "moving") and redis.call("HEXISTS", prefix .. ":moving", group) == 1
  if is_migrating then return false end
  if redis.call("HEXISTS", prefix .. ":paused", group) == 1 then return false end
  return not get_width(shard, group) -- A concurrent group has no batches.
end

-- Add as many messages to a lease as the limits allow, count them in `total_added`, and append its row to `rows`.
local function extend(number, group, token, size, max_size)
  local limit = math.min(max_size, size + max_messages - total_added)
  local rate = find_rate(group, default_group_rate)
  if rate then limit = math.min(limit, size + get_allowance(shard, rate)) end
  local row = { number }
  local added = append_batch(shard, row, group, token, size, limit, visibility_ms)
  if added == 0 then return end
  if rate then consume_rate(shard, rate, added) end
  total_added = total_added + added
  rows[#rows + 1] = row
end

-- Extend a lease, or report that its head is isolated. `record` is the value of `batch:<group>`, or false.
-- It is "<size> <token>" for a leased batch, and "-<count>" while that many messages are isolated.
local function extend_or_isolate(number, group, token, size, max_size, record)
  local recorded_size = record and string.match(record, "^(%d+) " .. token .. "$")
  local current_size = recorded_size or "1" -- A lease of one message has no record.
  if size ~= current_size then return end

  -- A record without this lease's token was left by a crash or a split; see worker/_batches.lua.
  local is_left_over = record and not recorded_size
  local is_isolated = false
  if is_left_over then is_isolated = isolate_batch(shard, group, record) end -- False if the record is corrupt.
  if is_isolated then
    rows[#rows + 1] = { number, LEASE_MARK_ISOLATED }
  elseif total_added < max_messages and is_extendable(group) then
    extend(number, group, token, tonumber(size), tonumber(max_size))
  end
end

-- Return {lock, batch record, …} for all the leases.
local function read_leases()
  local keys = {}
  for number = 1, count do
    local group = ARGV[FIXED_ARGUMENTS + (number - 1) * ARGUMENTS_PER_LEASE + 1]
    keys[number * 2 - 1] = prefix .. ":lock:" .. group
    keys[number * 2] = prefix .. ":batch:" .. group
  end
  return redis.call("MGET", unpack(keys))
end

local queue_rate = find_rate(WHOLE_QUEUE, default_queue_rate)
if queue_rate then
  local allowed = get_allowance(shard, queue_rate)
  max_messages = math.min(max_messages, allowed)
end
-- A stopped queue adds no messages, but still reports isolated heads.
if has_flag(shard, "stopped") then max_messages = 0 end

local stored = read_leases()
for number = 1, count do
  local offset = FIXED_ARGUMENTS + (number - 1) * ARGUMENTS_PER_LEASE
  local group, token, size, max_size = unpack(ARGV, offset + 1, offset + ARGUMENTS_PER_LEASE)
  local lock = stored[number * 2 - 1]
  local record = stored[number * 2]
  if lock == token then extend_or_isolate(number, group, token, size, max_size, record) end
end
if total_added > 0 then
  increment_stat(shard, "delivered", total_added)
  if queue_rate then consume_rate(shard, queue_rate, total_added) end
end
return rows

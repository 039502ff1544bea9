-- Lease and settle several messages of a group at once.
--
-- While a batch is leased, `batch:<group>` is "<number of messages> <token>". Settling the lease deletes this record,
-- so a record with an earlier token shows that a worker crashed. Any message of the batch may have been the cause.
-- The messages are therefore isolated: they are leased one at a time, until all are acknowledged or one is
-- dead-lettered. The record is then "-<number of messages that are still isolated>".
--
-- `row` is a lease's part of the reply, and ends with its elements (stored messages); see worker/_claim.lua.
-- A `settlement` reports that the first `done` of its `batch_size` messages have succeeded. Both are strings, and an
-- isolated message has the size ISOLATED_BATCH_SIZE ("-1"); see worker/_settle.lua.
-- A holding message was published with `hold` and isn't due yet, so it blocks the rest of its group.

--@define extend_batch
-- Add the messages after the head to a new lease. Append their elements to `row`, and return their number.
-- If the head belongs to a batch that crashed, append LEASE_MARK_ISOLATED instead.
-- Invariants: a redelivered head is never batched. A batch stops before an expired or holding message, and is
-- bounded by `limit` and `shard.lease_budget_bytes`.
--@include try_read
--@include isolate_batch
--@include append_batch
local function extend_batch(shard, request, row, limit)
  local group = row[LEASE_GROUP]
  local record = try_read("GET", shard.prefix .. ":batch:" .. group)
  if record then -- The new lease has no record yet, so an earlier lease left this record.
    local is_isolated = isolate_batch(shard, group, record)
    if is_isolated then
      row[LEASE_REST] = LEASE_MARK_ISOLATED
      return 0
    end
  end
  if row[LEASE_DELIVERIES] > 1 then return 0 end
  local added = append_batch(shard, row, group, row[LEASE_TOKEN], 1, limit, request.visibility_ms)
  -- A corrupt, empty element looks like the mark, so the batch counts as a single message.
  if row[LEASE_REST] == LEASE_MARK_ISOLATED then return 0 end
  return added
end

--@define isolate_batch
-- Isolate the messages of a batch that an earlier lease left unsettled, by negating the count in its `record`.
-- Return whether the record is valid.
--@include format_int
local function isolate_batch(shard, group, record)
  local size = tonumber(string.match(record, "^%-?%d+") or "")
  if size and size > 0 then redis.call("SET", shard.prefix .. ":batch:" .. group, format_int(-size), "KEEPTTL") end
  return size ~= nil
end

--@define append_batch
-- Grow a lease from `size` to at most `limit` messages. Append their elements to `row` and return their number.
-- Deduct their size from `shard.lease_budget_bytes`. Without a `token`, the messages are only read.
--@include format_int
--@include is_expired
--@include is_holding
--@include get_batch_ttl_ms
local INITIAL_LEASE_READ_SIZE = 16 -- Messages to read before their average size is known.

local function append_batch(shard, row, group, token, size, limit, visibility_ms)
  local list = shard.prefix .. ":q:" .. group
  local row_length = #row
  local added = 0
  local bytes = 0
  local chunk_size = INITIAL_LEASE_READ_SIZE
  local has_more = true
  while has_more and size + added < limit and bytes < shard.lease_budget_bytes do
    local first = size + added
    local wanted = math.min(chunk_size, limit - first)
    local elements = redis.call("LRANGE", list, format_int(first), format_int(first + wanted - 1))
    has_more = #elements == wanted
    for _, element in ipairs(elements) do
      if is_expired(shard, element) or is_holding(shard, element) then
        has_more = false
        break
      end
      added = added + 1
      bytes = bytes + #element
      row[row_length + added] = element
    end
    -- Next, read as many messages of the average size as the budget has room for.
    local spare_bytes = shard.lease_budget_bytes - bytes
    chunk_size = math.max(1, math.floor(spare_bytes * added / (bytes + 1)))
  end
  shard.lease_budget_bytes = shard.lease_budget_bytes - bytes
  if token and added > 0 then
    local record = format_int(size + added) .. " " .. token
    redis.call("SET", shard.prefix .. ":batch:" .. group, record, "PX", get_batch_ttl_ms(visibility_ms))
  end
  return added
end

--@define get_batch_ttl_ms
-- Return the TTL of `batch:<group>`, which must outlive its lease by a wide margin.
--@include format_int
local MIN_BATCH_TTL_MS = 3600000

local function get_batch_ttl_ms(visibility_ms)
  return format_int(math.max(MIN_BATCH_TTL_MS, visibility_ms * 10))
end

--@define ack_batch_prefix
-- Delete or update `batch:<group>` for a lease that is being settled. If the outcome isn't ack, also remove the `done`
-- messages, and return their number. For example, if the third message has failed, remove the first two, so that the
-- failed message is the head. For an ack, return 0: the caller removes the messages.
--@lazy end_isolated_lease
--@include clear_head_state
local function ack_batch_prefix(shard, settlement)
  -- For an isolated message, this may also replace `settlement.batch_size` with the size of its lease.
  if settlement.batch_size == ISOLATED_BATCH_SIZE then
    end_isolated_lease(shard, settlement)
  else
    redis.call("DEL", shard.prefix .. ":batch:" .. settlement.group)
  end
  local done = tonumber(settlement.done)
  if settlement.outcome == "ack" or done == 0 then return 0 end
  redis.call("LPOP", settlement.list, settlement.done)
  clear_head_state(shard, { settlement.group })
  redis.call("HSET", shard.prefix .. ":attempts", settlement.group, "1") -- This was the new head's first delivery.
  return done
end

--@define end_isolated_lease
-- End the crash evidence of an isolated message that is being settled, and update the number of isolated messages.
--@include end_blame
--@include format_int
--@include try_read
local function end_isolated_lease(shard, settlement)
  end_blame(shard, settlement)
  local batch_key = shard.prefix .. ":batch:" .. settlement.group
  -- Accept both "-<size>" and "<size> <token>". A worker can decide by itself to run a message alone, in which case
  -- isolate_batch hasn't negated the record.
  local size, token = string.match(try_read("GET", batch_key) or "", "^%-?(%d+) ?(%d*)$")
  if token == settlement.token then
    -- The record is this lease's own batch, whose other messages count as released.
    settlement.batch_size = size
    redis.call("DEL", batch_key)
    return
  end

  local remaining = tonumber(size or "0")
  if settlement.outcome == "ack" or settlement.outcome == "decline" then remaining = remaining - 1 end
  local has_found_cause = settlement.outcome == "dead" or settlement.outcome == "dead_group"
  if remaining > 0 and not has_found_cause then
    redis.call("SET", batch_key, format_int(-remaining), "KEEPTTL")
  else
    redis.call("DEL", batch_key)
  end
end

--@define get_batch_size
-- Return the number of messages in a group's lease. `batch:<group>` may be left over from a crashed worker,
-- so it only applies if its token matches the lock.
--@include try_read
local function get_batch_size(shard, group)
  local record = try_read("GET", shard.prefix .. ":batch:" .. group) or ""
  local batch_size, token = string.match(record, "^([1-9]%d*) (%d+)$")
  if not batch_size or try_read("GET", shard.prefix .. ":lock:" .. group) ~= token then return 1 end
  return tonumber(batch_size)
end

--@define isolate_unfinished
-- Isolate the unfinished messages of a lease. Call this after ack_batch_prefix has deleted the lease's own record.
-- If the group still has a record, its messages are already isolated, so NX keeps that record.
--@include format_int
--@include get_batch_ttl_ms
local function isolate_unfinished(shard, settlement)
  local leased = tonumber(settlement.batch_size or "1")
  local done = tonumber(settlement.done or "0")
  local count = math.max(1, leased - done) -- `leased` is negative for an isolated message.
  local lease_ms = redis.call("PTTL", shard.prefix .. ":lock:" .. settlement.group)
  local ttl_ms = tonumber(get_batch_ttl_ms(lease_ms)) + settlement.delay_ms
  redis.call("SET", shard.prefix .. ":batch:" .. settlement.group, format_int(-count), "PX", format_int(ttl_ms), "NX")
end

-- Validate settlements, acknowledge messages and end leases.

--@const ISOLATED_BATCH_SIZE "-1"

--@define settle
-- Settle each lease whose token and head id still match. A settlement has these fields:
--   number      its position in `settlements`
--   outcome     ack | retry | crash | release | dead | dead_group | halt
--   group       the leased group
--   token       the fencing token
--   id          the id of the head. For a release with no `done` messages, "" matches any head
--   batch_size  the number of messages in a batch, -1 for an isolated message (see extend_batch), or nil
--   done        with `batch_size`, how many leading messages succeeded; an outcome other than ack applies to
--               the next one
--   value       the arguments of an outcome other than ack; see parse_outcome
--   error       the error text shown to operators; may be "" for a release
--   details     the topic, followed by the traceback on the next lines; may be "" or nil
--   task        a task's result, if `shard.has_task_results` is set; see record_task_results
-- With `is_strict`, a group key of the wrong type raises an error. Otherwise only that settlement is
-- rejected.
-- Return {status, remaining messages, …}, where status is "ok", "stale" or "moved".
-- If `shard.removed` is a table, store in it how many messages each settlement removed.
-- Invariants: all checks precede the first write. A group is settled at most once per call.
--@include format_int
--@include increment
--@include format_score
--@include increment_stat
--@include read
--@include try_read
--@include get_tier
--@include clear_head_state
--@include end_leases
--@lazy ack_batch_prefix
--@lazy parse_outcome
--@lazy settle_unacked
--@lazy record_acks
--@lazy match_any_head
--@lazy record_task_results
local COUNTERS = { ack = "acked", retry = "retried", crash = "retried", release = "released", dead = "dead",
  dead_group = "dead", halt = "halted", cancel = "cancelled" }

-- Return the initial results, the settlements whose token and head id match, and whether receipts may exist.
local function validate_settlements(shard, settlements, is_strict)
  local locks = {}
  local lock_prefix = shard.prefix .. ":lock:"
  for number, settlement in ipairs(settlements) do locks[number] = lock_prefix .. settlement.group end
  -- Read these with the locks to save commands.
  locks[#settlements + 1] = shard.prefix .. ":durable"
  locks[#settlements + 2] = shard.prefix .. ":watched"
  local tokens = redis.call("MGET", unpack(locks))
  shard.durable_text = tokens[#settlements + 1] or ""
  local is_watched = tokens[#settlements + 2]
  if is_strict and not tokens[1] then read("GET", locks[1]) end -- MGET hides a wrong type.

  local read_key = is_strict and read or try_read
  local list_prefix = shard.prefix .. ":q:"
  local results = {}
  local accepted = {}
  local groups = {}
  local seen = {}
  for number, settlement in ipairs(settlements) do
    local group = settlement.group
    local status = "stale"
    local head
    settlement.list = list_prefix .. group
    if tokens[number] == settlement.token and not seen[group] then
      head = read_key("LINDEX", settlement.list, "0")
      status = "moved"
    end
    if settlement.outcome == "dead" or settlement.outcome == "dead_group" then
      read("XLEN", shard.prefix .. ":dead")
      if settlement.outcome == "dead_group" then read("HLEN", shard.prefix .. ":doomed") end
    end
    if head and (string.sub(head, 1, ID_LENGTH) == settlement.id or match_any_head(shard, settlement)) then
      status = "ok"
      seen[group] = true
      accepted[#accepted + 1] = settlement
      groups[#groups + 1] = group
      if settlement.task then settlement.task.head = head end
      if settlement.outcome ~= "ack" then
        settlement.head = head
        parse_outcome(settlement)
      end
    end
    results[number * 2 - 1] = status
    results[number * 2] = 0
  end
  if #groups > 0 then
    local tiers = read("HMGET", shard.prefix .. ":prio", unpack(groups))
    shard.tiers_checked = true
    for index, settlement in ipairs(accepted) do
      settlement.tier = get_tier(shard, settlement.group, tiers[index])
    end
  end
  return results, accepted, is_watched
end

local function settle(shard, settlements, is_strict)
  if #settlements == 0 then return {} end
  local results, accepted, is_watched = validate_settlements(shard, settlements, is_strict)
  if shard.has_task_results then record_task_results(shard, settlements) end
  if is_watched or shard.durable_text ~= "" then record_acks(shard, accepted, is_watched) end
  local rows = {}
  local advanced_groups = {}
  local removed_by_tier = {}
  local counts = {}
  local function count(counter, number) counts[counter] = (counts[counter] or 0) + number end
  -- Settled groups become due in the given order, 1 µs apart and all before now. This puts a subgroup ahead
  -- of its parent's waiting messages; see offer_slot.
  local first = shard.now - (#accepted + 1) / 1000
  for index, settlement in ipairs(accepted) do
    settlement.now = first + index / 1000
    local due = settlement.now
    local popped = 1 -- The messages that the outcome itself removes.
    local acked_before = 0 -- The messages of a batch that succeeded before an outcome other than ack.
    if settlement.batch_size then
      acked_before = ack_batch_prefix(shard, settlement)
      popped = tonumber(settlement.done)
    end
    if settlement.outcome ~= "ack" then
      popped, due = settle_unacked(shard, settlement)
    elseif popped == 1 then
      redis.call("LPOP", settlement.list)
    else
      redis.call("LPOP", settlement.list, settlement.done)
    end
    local remaining = redis.call("LLEN", settlement.list)
    rows[index] = { settlement.group, settlement.tier, settlement.place or format_score(due), remaining }
    results[settlement.number * 2] = remaining
    if popped > 0 then advanced_groups[#advanced_groups + 1] = settlement.group end
    local removed = acked_before + popped
    if removed > 0 then
      -- settle_cancelled may have written the head's history entry already.
      if shard.removed then shard.removed[settlement.number] = settlement.is_recorded and acked_before or removed end
      removed_by_tier[settlement.tier] = (removed_by_tier[settlement.tier] or 0) + removed
    end
    count(COUNTERS[settlement.outcome], popped > 1 and popped or 1)
    if settlement.batch_size then
      count("acked", acked_before)
      -- The rest of the batch is released.
      local attempted = tonumber(settlement.done) + (settlement.outcome == "ack" and 0 or 1)
      count("released", math.max(0, tonumber(settlement.batch_size) - attempted))
    end
  end
  clear_head_state(shard, advanced_groups)
  end_leases(shard, rows)
  for tier, removed in pairs(removed_by_tier) do
    increment(shard.prefix .. ":backlog", tier, format_int(-removed))
  end
  for counter, total in pairs(counts) do increment_stat(shard, counter, total) end
  return results
end

--@define match_any_head
-- Return whether a settlement is a release that names no head. Its worker lost the reply to `supersede`, which
-- may also have shrunk the lease, so replace the size in the settlement with the stored one.
--@include format_int
--@include get_batch_size
local function match_any_head(shard, settlement)
  if settlement.id ~= "" or settlement.outcome ~= "release" or (settlement.done or "0") ~= "0" then return false end
  local size = get_batch_size(shard, settlement.group)
  if settlement.batch_size ~= ISOLATED_BATCH_SIZE then
    settlement.done = "0"
    settlement.batch_size = size > 1 and format_int(size) or nil
  end
  settlement.unused = settlement.unused and math.min(settlement.unused, size)
  return true
end

--@define refund_unused
-- Refund the `unused` messages of the settlements that `settle` accepted.
--@include refund_rates
local function refund_unused(shard, settlements, results, queue_rate, group_rate)
  local refunds = {}
  for number, settlement in ipairs(settlements) do
    if settlement.unused and results[number * 2 - 1] == "ok" then
      refunds[#refunds + 1] = { settlement.group, settlement.unused }
    end
  end
  refund_rates(shard, refunds, queue_rate, group_rate)
end

--@define end_leases
-- Delete the locks and requeue the groups in one step. Every lease ends through this function. See
-- place_groups for the format of `rows`.
--@include place_groups
local function end_leases(shard, rows)
  if #rows == 0 then return end
  local locks = {}
  local groups = {}
  for index, row in ipairs(rows) do
    local group = row[1]
    groups[index] = group
    locks[index] = shard.prefix .. ":lock:" .. group
  end
  redis.call("DEL", unpack(locks))
  redis.call("HDEL", shard.prefix .. ":holders", unpack(groups))
  place_groups(shard, rows)
end

--@define ack_batch_prefix
-- Acknowledge the messages of a batch that precede the one being settled, which becomes the head with a
-- delivery count of 1. Return the number of messages removed. Settling an isolated message also ends
-- `blame:<group>`.
--@lazy end_blame
--@include format_int
--@include try_read
--@include clear_head_state
local function ack_batch_prefix(shard, settlement)
  local batch_key = shard.prefix .. ":batch:" .. settlement.group
  local popped = tonumber(settlement.done)
  -- After a crash, each acknowledgement reduces the number of isolated messages by one.
  local remaining = 0
  if settlement.batch_size == ISOLATED_BATCH_SIZE then
    end_blame(shard, settlement)
    -- A worker can isolate a message by itself, so the record of a crashed batch may not be negated yet.
    local size, token = string.match(try_read("GET", batch_key) or "", "^%-?(%d+) ?(%d*)$")
    if token == settlement.token then
      settlement.batch_size = size
    else
      remaining = tonumber(size or "0")
    end
  end
  if settlement.outcome == "ack" then remaining = remaining - 1 end
  if remaining > 0 and settlement.outcome ~= "dead" and settlement.outcome ~= "dead_group" then
    redis.call("SET", batch_key, format_int(-remaining), "KEEPTTL")
  else
    redis.call("DEL", batch_key)
  end
  if settlement.outcome == "ack" or popped == 0 then return 0 end
  redis.call("LPOP", shard.prefix .. ":q:" .. settlement.group, settlement.done)
  clear_head_state(shard, { settlement.group })
  redis.call("HSET", shard.prefix .. ":attempts", settlement.group, "1")
  return popped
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

--@define release_leases
-- End leases without counting any of their deliveries. See place_groups for the format of `rows`.
--@include increment_stat
--@include decrement_deliveries
--@include get_batch_size
--@include clear_blame
--@include end_leases
local RELEASE_CHUNK_SIZE = 400

local function release_leases(shard, rows)
  local chunk = {}
  local messages = 0
  for index, row in ipairs(rows) do
    local group = row[1]
    decrement_deliveries(shard, group)
    clear_blame(shard, group)
    local batch_size = get_batch_size(shard, group)
    if batch_size > 1 then redis.call("DEL", shard.prefix .. ":batch:" .. group) end
    messages = messages + batch_size
    chunk[#chunk + 1] = row
    if #chunk == RELEASE_CHUNK_SIZE or index == #rows then
      end_leases(shard, chunk)
      chunk = {}
    end
  end
  increment_stat(shard, "released", messages)
end

--@define decrement_deliveries
-- Undo the last delivery count of a group's head.
local function decrement_deliveries(shard, group)
  local remaining = redis.pcall("HINCRBY", shard.prefix .. ":attempts", group, -1)
  if type(remaining) == "table" or remaining <= 0 then -- A table is an error reply, caused by a manual edit.
    redis.call("HDEL", shard.prefix .. ":attempts", group)
  end
end

-- Validate settlements, acknowledge messages and end leases.
--
-- A settlement is a worker's report of how a lease has ended. A placement says where the group then belongs in the
-- ready sets: {group, tier, due time, remaining messages}; see place_groups in common/_groups.lua.

-- The `batch_size` of a settlement whose message was leased alone after a crash; see worker/_batches.lua.
--@const ISOLATED_BATCH_SIZE "-1"

--@define settle
-- Settle each lease whose token and head id still match. A settlement has these fields:
--   number      its position in `settlements`
--   outcome     ack | retry | crash | release | dead | dead_group | halt | decline
--   group       the leased group
--   token       the fencing token
--   id          the id of the head. For a release with no `done` messages, "" matches any head
--   batch_size  the number of messages in a batch, ISOLATED_BATCH_SIZE, or nil
--   done        with `batch_size`, how many leading messages succeeded; an outcome other than ack applies to
--               the next one
--   value       the arguments of an outcome other than ack; see parse_outcome
--   error       the error text shown to operators; may be "" for a release
--   details     the topic, followed by the traceback on the next lines; may be "" or nil
--   task        a task's result, if `shard.has_task_results` is set; see record_task_results
--   unused      how many of the messages no handler has seen, or nil; see refund_unused
-- Settling adds these fields:
--   list        the key of the group's messages
--   tier        the group's tier
--   now         when the group is due again if the outcome has no delay
--   head        for an outcome other than ack, the group's first element
--   place       an exact score for the group, which overrides its due time; see apply_failure_or_release
--   is_recorded whether settle_cancelled has added the head to the history
-- With `is_strict`, a group key of the wrong type raises an error. Otherwise only that settlement is
-- rejected.
-- Return {status, remaining messages, …}, where status is "ok", "stale" (wrong token) or "moved" (wrong head id).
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
--@lazy apply_failure_or_release
--@lazy record_acks
--@lazy match_any_head
--@lazy record_task_results

-- Return the token of each settlement's group (false if it isn't leased), and whether receipts may exist.
-- A receipt records the outcome of a message that an operator is following; see history/_receipts.lua.
-- Also cache the shard's durability state in `shard.durable_text`, which is "" unless the queue is durable.
local function read_lease_tokens(shard, settlements, is_strict)
  local locks = {}
  local lock_prefix = shard.prefix .. ":lock:"
  for number = 1, #settlements do locks[number] = lock_prefix .. settlements[number].group end
  -- Read these two keys with the locks to save commands.
  local durable_index = #settlements + 1
  local watched_index = #settlements + 2
  locks[durable_index] = shard.prefix .. ":durable"
  locks[watched_index] = shard.prefix .. ":watched"
  local values = redis.call("MGET", unpack(locks))
  shard.durable_text = values[durable_index] or "" -- For read_durable.
  -- MGET hides a wrong type. Strict callers have only one settlement.
  if is_strict and not values[1] then read("GET", locks[1]) end
  return values, values[watched_index]
end

-- Return {status, 0, …}, with one pair per settlement, and the list of settlements whose token and head id match.
-- `settle` replaces the 0 of each accepted settlement with the number of remaining messages.
-- Also set the `list` and `head` fields, and decode each accepted `value` into named fields.
local function validate_settlements(shard, settlements, tokens, is_strict)
  local read_key = is_strict and read or try_read
  local list_prefix = shard.prefix .. ":q:"
  local results = {}
  local accepted = {}
  local is_settled = {}
  for number, settlement in ipairs(settlements) do
    local group = settlement.group
    local outcome = settlement.outcome
    settlement.list = list_prefix .. group
    local has_lease = tokens[number] == settlement.token and not is_settled[group]
    local head = has_lease and read_key("LINDEX", settlement.list, "0")
    -- Check the types of the keys that only these outcomes write.
    if outcome == "dead" or outcome == "dead_group" then read("XLEN", shard.prefix .. ":dead") end
    if outcome == "dead_group" then read("HLEN", shard.prefix .. ":doomed") end

    local is_head = head and string.sub(head, 1, ID_LENGTH) == settlement.id
    if not is_head and head then
      is_head = match_any_head(shard, settlement) -- On a match, this also corrects the settlement's size.
    end
    local status
    if not has_lease then
      status = "stale"
    elseif not is_head then
      status = "moved"
    else
      status = "ok"
      is_settled[group] = true
      accepted[#accepted + 1] = settlement
      if settlement.task then settlement.task.head = head end
      if outcome ~= "ack" then
        settlement.head = head
        parse_outcome(settlement)
      end
    end
    results[number * 2 - 1] = status
    results[number * 2] = 0
  end
  return results, accepted
end

-- Set the `tier` of each settlement. This also checks the type of `prio`, so `fetch` needn't.
local function load_tiers(shard, settlements)
  local groups = {}
  for index = 1, #settlements do groups[index] = settlements[index].group end
  local tiers = read("HMGET", shard.prefix .. ":prio", unpack(groups))
  shard.tiers_checked = true
  for index = 1, #settlements do settlements[index].tier = get_tier(shard, groups[index], tiers[index]) end
end

-- Apply an accepted settlement to its group's list, and add it to `counts`, which maps `stats` counters to amounts.
-- Return three values:
--   acked_before  how many messages of a batch succeeded before an outcome other than ack
--   popped        how many messages the outcome itself removed
--   due           the group's next due time
-- For example, "dead" for the third of five messages acknowledges two, pops one and releases two.
local function apply_settlement(shard, settlement, counts)
  local acked_before = 0
  if settlement.batch_size then -- Only a batch or an isolated message has a size.
    -- This updates `batch:<group>` and pops the messages that succeeded before a failure or release. For an ack it
    -- returns 0: those messages are popped and counted at the end of this function.
    acked_before = ack_batch_prefix(shard, settlement)
    local attempted = tonumber(settlement.done)
    if settlement.outcome ~= "ack" then attempted = attempted + 1 end
    -- ISOLATED_BATCH_SIZE is negative, so an isolated message releases no others.
    local unstarted = math.max(0, tonumber(settlement.batch_size) - attempted)
    counts.acked = (counts.acked or 0) + acked_before
    counts.released = (counts.released or 0) + unstarted
  end

  if settlement.outcome ~= "ack" then
    local COUNTERS = { retry = "retried", crash = "retried", release = "released", dead = "dead",
      dead_group = "dead", halt = "halted", decline = "declined" }
    local popped, due = apply_failure_or_release(shard, settlement)
    local counter = COUNTERS[settlement.outcome] -- The outcome may have changed, e.g. from retry to cancel.
    if counter then counts[counter] = (counts[counter] or 0) + 1 end -- settle_cancelled counts its own.
    return acked_before, popped, due
  end

  local popped = settlement.batch_size and tonumber(settlement.done) or 1
  if popped == 1 then
    redis.call("LPOP", settlement.list) -- Faster without a count.
  else
    redis.call("LPOP", settlement.list, settlement.done)
  end
  counts.acked = (counts.acked or 0) + popped
  return acked_before, popped, settlement.now
end

local function settle(shard, settlements, is_strict)
  if #settlements == 0 then return {} end
  local tokens, is_watched = read_lease_tokens(shard, settlements, is_strict)
  local results, accepted = validate_settlements(shard, settlements, tokens, is_strict)
  if #accepted > 0 then load_tiers(shard, accepted) end
  -- Record the successes in task results, receipts and a durable queue's journal. These two steps read the messages,
  -- so they precede the removals.
  if shard.has_task_results then record_task_results(shard, settlements) end
  if is_watched or shard.durable_text ~= "" then record_acks(shard, accepted, is_watched) end

  local placements = {}
  local advanced_groups = {} -- Groups whose head an outcome has removed.
  local removed_by_tier = {}
  local counts = {}
  -- Settled groups become due in the given order, 1 µs apart and all before now. This puts a subgroup ahead
  -- of its parent's waiting messages; see offer_slot.
  local first_ms = shard.now - (#accepted + 1) / 1000
  for index, settlement in ipairs(accepted) do
    settlement.now = first_ms + index / 1000
    local acked_before, popped, due = apply_settlement(shard, settlement, counts)
    local remaining = redis.call("LLEN", settlement.list)
    results[settlement.number * 2] = remaining -- Follows the settlement's status.
    local score = settlement.place or format_score(due)
    placements[index] = { settlement.group, settlement.tier, score, remaining }

    if popped > 0 then advanced_groups[#advanced_groups + 1] = settlement.group end
    local removed = acked_before + popped
    if removed > 0 then
      removed_by_tier[settlement.tier] = (removed_by_tier[settlement.tier] or 0) + removed
      if shard.removed then
        -- record_settled adds these messages to the history, so leave out a head that is already recorded.
        shard.removed[settlement.number] = settlement.is_recorded and acked_before or removed
      end
    end
  end

  -- The remaining writes cover all the groups at once, which saves commands.
  clear_head_state(shard, advanced_groups)
  end_leases(shard, placements)
  for tier, removed in pairs(removed_by_tier) do
    increment(shard.prefix .. ":backlog", tier, format_int(-removed))
  end
  for counter, total in pairs(counts) do increment_stat(shard, counter, total) end
  return results
end

--@define match_any_head
-- Return whether a settlement is a release with an empty id, which matches any head. A worker sends such a release
-- if it has lost the reply to `supersede`, and therefore knows neither the head nor the size of its lease.
-- In that case, also correct the settlement's `batch_size` and `unused` from the stored size.
--@include format_int
--@include get_batch_size
local function match_any_head(shard, settlement)
  if settlement.id ~= "" or settlement.outcome ~= "release" then return false end
  if (settlement.done or "0") ~= "0" then return false end -- Removing messages always requires the head's id.
  local size = get_batch_size(shard, settlement.group)
  if settlement.batch_size ~= ISOLATED_BATCH_SIZE then
    settlement.done = "0"
    settlement.batch_size = size > 1 and format_int(size) or nil
  end
  if settlement.unused then settlement.unused = math.min(settlement.unused, size) end
  return true
end

--@define refund_unused
-- Give the rate limits back the units of the `unused` messages, for the settlements that `settle` accepted.
--@include refund_rates
local function refund_unused(shard, settlements, results, queue_rate, group_rate)
  local refunds = {}
  for number, settlement in ipairs(settlements) do
    local status = results[number * 2 - 1]
    if settlement.unused and status == "ok" then
      refunds[#refunds + 1] = { group = settlement.group, count = settlement.unused }
    end
  end
  refund_rates(shard, refunds, queue_rate, group_rate)
end

--@define end_leases
-- Delete the locks and requeue the groups in one step; see place_groups. Every lease ends through this function.
--@include place_groups
local function end_leases(shard, placements)
  if #placements == 0 then return end
  local locks = {}
  local groups = {}
  for index = 1, #placements do
    local group = placements[index][PLACEMENT_GROUP]
    groups[index] = group
    locks[index] = shard.prefix .. ":lock:" .. group
  end
  redis.call("DEL", unpack(locks))
  redis.call("HDEL", shard.prefix .. ":holders", unpack(groups))
  place_groups(shard, placements)
end

--@define release_leases
-- Like end_leases, but for leases that never started: undo their deliveries, and delete their batch records and crash
-- evidence, so that the next claim doesn't see a crash.
--@include increment_stat
--@include decrement_deliveries
--@include get_batch_size
--@include clear_blame
--@include end_leases
local RELEASE_CHUNK_SIZE = 400

local function release_leases(shard, placements)
  local chunk = {}
  local messages = 0
  for index, placement in ipairs(placements) do
    local group = placement[PLACEMENT_GROUP]
    decrement_deliveries(shard, group)
    clear_blame(shard, group)
    local batch_size = get_batch_size(shard, group)
    if batch_size > 1 then redis.call("DEL", shard.prefix .. ":batch:" .. group) end
    messages = messages + batch_size
    chunk[#chunk + 1] = placement
    if #chunk == RELEASE_CHUNK_SIZE or index == #placements then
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

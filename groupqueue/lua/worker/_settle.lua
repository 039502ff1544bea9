-- End leases and record their outcomes.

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
--   value       the delay in ms (retry, crash, release) or the reason (dead, dead_group, halt). A retry may
--               append "outage" for a transient error, and a release the topic that has no handler. A release
--               without an error may append "snooze", "quarantine", "split" to isolate the unfinished messages,
--               "cancel" to remove a task that has stopped, or
--               "<label>\npaused <topic>" if the topic is paused. Instead of
--               a delay, a release may have "front", which makes the group due since its head was published,
--               or "at <score>", which restores the score that the group had when it was claimed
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
--@lazy settle_unacked
--@lazy record_acks
--@lazy match_any_head
--@lazy record_task_results
local COUNTERS = { ack = "acked", retry = "retried", crash = "retried", release = "released", dead = "dead",
  dead_group = "dead", halt = "halted", cancel = "cancelled" }

-- Return the initial results, and the settlements whose token and head id match.
local function validate_settlements(shard, settlements, is_strict)
  local read_key = is_strict and read or try_read
  local results, accepted, groups, locks, seen = {}, {}, {}, {}, {}
  local list, lock = shard.prefix .. ":q:", shard.prefix .. ":lock:"
  for number, settlement in ipairs(settlements) do locks[number] = lock .. settlement.group end
  -- Read these with the locks to save commands.
  locks[#settlements + 1], locks[#settlements + 2] = shard.prefix .. ":durable", shard.prefix .. ":watched"
  local tokens = settlements[1] and redis.call("MGET", unpack(locks)) or {}
  if is_strict and not tokens[1] then read("GET", locks[1]) end -- MGET hides a wrong type.
  for number, settlement in ipairs(settlements) do
    local status, group, head = "stale", settlement.group, nil
    settlement.list = list .. group
    if tokens[number] == settlement.token and not seen[group] then
      head, status = read_key("LINDEX", settlement.list, "0"), "moved"
    end
    results[number * 2 - 1], results[number * 2] = status, 0
    if settlement.outcome == "dead" or settlement.outcome == "dead_group" then
      read("XLEN", shard.prefix .. ":dead")
      if settlement.outcome == "dead_group" then read("HLEN", shard.prefix .. ":doomed") end
    end
    if head and (string.sub(head, 1, ID_LENGTH) == settlement.id or match_any_head(shard, settlement)) then
      seen[group] = true
      accepted[#accepted + 1], groups[#groups + 1] = settlement, group
      if settlement.task then settlement.task.head = head end
      if settlement.outcome ~= "ack" then settlement.head = head end
    end
  end
  if #groups > 0 then
    local tiers = read("HMGET", shard.prefix .. ":prio", unpack(groups))
    shard.tiers_checked = true
    for index, settlement in ipairs(accepted) do
      settlement.tier = get_tier(shard, settlement.group, tiers[index])
    end
  end
  shard.durable_text = settlements[1] and (tokens[#locks - 1] or "")
  return results, accepted, tokens[#locks]
end

local function settle(shard, settlements, is_strict)
  local results, accepted, is_watched = validate_settlements(shard, settlements, is_strict)
  if shard.has_task_results then record_task_results(shard, settlements) end
  if is_watched or (shard.durable_text or "") ~= "" then record_acks(shard, accepted, is_watched) end
  local rows, heads, counts, removed = {}, {}, {}, {}
  local function count(counter, number) counts[counter] = (counts[counter] or 0) + number end
  -- Settled groups become due in the given order, 1 µs apart and all before now. This puts a subgroup ahead
  -- of its parent's waiting messages; see offer_slot.
  local first = shard.now - (#accepted + 1) / 1000
  for index, settlement in ipairs(accepted) do
    settlement.now = first + index / 1000
    local acked, popped, due = 0, 1, settlement.now
    if settlement.batch_size then
      acked, popped = ack_batch_prefix(shard, settlement), tonumber(settlement.done)
    end
    if settlement.outcome ~= "ack" then
      popped, due = settle_unacked(shard, settlement)
    elseif popped == 1 then
      redis.call("LPOP", settlement.list)
    else
      redis.call("LPOP", settlement.list, settlement.done)
    end
    local remaining, number = redis.call("LLEN", settlement.list), settlement.number
    rows[index] = { settlement.group, settlement.tier, settlement.place or format_score(due), remaining }
    results[number * 2 - 1], results[number * 2] = "ok", remaining
    if popped > 0 then heads[#heads + 1] = settlement.group end
    if popped + acked > 0 then
      if shard.removed then shard.removed[number] = acked + (settlement.is_recorded and 0 or popped) end
      removed[settlement.tier] = (removed[settlement.tier] or 0) + popped + acked
    end
    count(COUNTERS[settlement.outcome], popped > 1 and popped or 1)
    if settlement.batch_size then
      count("acked", acked)
      -- The rest of the batch is released.
      local attempted = tonumber(settlement.done) + (settlement.outcome == "ack" and 0 or 1)
      count("released", math.max(0, tonumber(settlement.batch_size) - attempted))
    end
  end
  clear_head_state(shard, heads)
  end_leases(shard, rows)
  for tier, popped in pairs(removed) do
    increment(shard.prefix .. ":backlog", tier, format_int(-popped))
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
  if settlement.batch_size ~= "-1" then
    settlement.done, settlement.batch_size = "0", size > 1 and format_int(size) or nil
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

--@define settle_unacked
-- Apply an outcome other than ack. Return the number of messages removed and the group's next due time. If the
-- group must get an exact score instead, set `settlement.place`.
--@include format_int
--@include decrement_deliveries
--@include record_failure
--@include record_error
--@include try_read
--@include set_flag
--@include dead_letter
--@include get_parent_group
--@lazy record_snooze
--@lazy record_doom
--@lazy isolate_unfinished
--@lazy add_suspect
--@lazy park_for_pause
--@lazy settle_cancelled
local outcomes = {}

function outcomes.retry(shard, settlement)
  local delay_ms, kind = string.match(settlement.value, "^(%d+) ?(.*)$")
  local first_ms = record_failure(shard, settlement.group)
  if kind == "outage" then record_failure(shard, settlement.group, first_ms) end
  record_error(shard, settlement.group, settlement.error, nil, settlement.details)
  return 0, settlement.now + tonumber(delay_ms)
end

-- The delivery stays counted and no failure is recorded, which is also what a real crash leaves behind.
function outcomes.crash(shard, settlement)
  local delay_ms = tonumber(settlement.value)
  record_error(shard, settlement.group, settlement.error, nil, settlement.details)
  if settlement.batch_size and tonumber(settlement.batch_size) - tonumber(settlement.done) > 1 then
    isolate_unfinished(shard, settlement, delay_ms)
  end
  return 0, settlement.now + delay_ms
end

function outcomes.release(shard, settlement)
  local delay_ms, topic = string.match(settlement.value, "^(%d+) ?(.*)$")
  decrement_deliveries(shard, settlement.group)
  if settlement.value == "front" then
    local head = redis.call("LINDEX", settlement.list, "0")
    local published = string.match(string.sub(head, PUBLISHED_START, PUBLISHED_END), "^%d+$")
    return 0, math.min(settlement.now, tonumber(published or "") or settlement.now)
  end
  if not delay_ms then
    local score = tonumber(string.match(settlement.value, "^at (.*)$") or "")
    if score and score <= shard.now then settlement.place = string.format("%.17g", score) end
    return 0, settlement.now
  end
  if settlement.error ~= "" then
    record_error(shard, settlement.group, settlement.error, topic ~= "" and topic)
  elseif topic == "snooze" then
    record_snooze(shard, settlement.group)
  elseif topic == "quarantine" then
    add_suspect(shard, settlement)
  elseif topic == "split" then
    isolate_unfinished(shard, settlement, tonumber(delay_ms))
  elseif topic ~= "" then
    return 0, park_for_pause(shard, settlement, topic, tonumber(delay_ms))
  end
  return 0, settlement.now + tonumber(delay_ms)
end

-- Count the final handler failure. Worker crashes (reason "poison") do not count as failures.
local function count_last_failure(shard, settlement)
  if settlement.value ~= "poison" then record_failure(shard, settlement.group) end
end

-- Halt a group until an operator resumes it.
local function halt_group(shard, settlement)
  -- Preserve a pause that was set during the lease by storing it on a second line.
  local paused = shard.size.paused > 0 and redis.call("HGET", shard.prefix .. ":paused", settlement.group)
  redis.call("HSET", shard.prefix .. ":paused", settlement.group,
    "halted " .. format_int(shard.now_ms) .. " " .. settlement.value .. (paused and "\n" .. paused or ""))
  record_error(shard, settlement.group, settlement.error, nil, settlement.details)
  shard.size.paused = 1
  return 0, settlement.now
end

function outcomes.halt(shard, settlement)
  count_last_failure(shard, settlement)
  return halt_group(shard, settlement)
end

function outcomes.dead(shard, settlement)
  count_last_failure(shard, settlement)
  local ok, error_text = dead_letter(shard, settlement.group, settlement.tier, settlement.value,
    settlement.error, settlement.details)
  if ok then return 1, settlement.now end
  -- The dead-letter stream rejected the entry. Halt the group so that the message is neither lost nor
  -- overtaken, and operators can see the error.
  settlement.outcome, settlement.error = "halt", error_text .. "; " .. settlement.error
  return halt_group(shard, settlement)
end

-- Dead-letter the head and mark the messages after it. There can be any number of them, so later claims
-- dead-letter them 100 at a time.
function outcomes.dead_group(shard, settlement)
  -- In a batch, the failed message may differ from settlement.id, which is the first leased message.
  local id = string.sub(redis.call("LINDEX", shard.prefix .. ":q:" .. settlement.group, 0), 1, ID_LENGTH)
  local parent = get_parent_group(settlement.group) or settlement.group
  local remaining = (try_read("LLEN", shard.prefix .. ":q:" .. parent) or 0) - (parent == settlement.group and 1 or 0)
  -- Journal this first, so that the head is never restored as a dead letter while the rest would run.
  if remaining > 0 then record_doom(shard, parent, id) end
  local popped, due = outcomes.dead(shard, settlement)
  if remaining > 0 and popped == 0 then
    record_doom(shard, parent, "")
  elseif remaining > 0 then
    redis.call("HSET", shard.prefix .. ":doomed", parent, format_int(remaining) .. " " .. id)
    set_flag(shard, "doomed", true)
  end
  return popped, due
end

local function settle_unacked(shard, settlement)
  local outcome = settlement.outcome
  if outcome == "retry" or outcome == "crash" or outcome == "release" then
    local head = (settlement.done or "0") == "0" and settlement.head or redis.call("LINDEX", settlement.list, "0") or ""
    local has_stopped = outcome == "release" and settlement.value == "0 cancel" and settlement.error == ""
    if has_stopped or string.sub(head, EXPIRES_START, HEADER_LENGTH) == CANCELLED_EXPIRY then
      return settle_cancelled(shard, settlement, head, has_stopped)
    end
  end
  return outcomes[settlement.outcome](shard, settlement)
end

--@define settle_cancelled
-- Remove a cancelled head instead of delivering it again. Its worker has a history entry only if the task has stopped.
--@include record_removed
--@include record_changes
--@include mark_cancelled
local function settle_cancelled(shard, settlement, head, has_stopped)
  settlement.outcome, settlement.is_recorded = "cancel", not has_stopped
  if not has_stopped then record_removed(shard, settlement.group, { head }, "cancelled") end
  record_changes(shard, "F", { head })
  mark_cancelled(shard, string.sub(head, 1, ID_LENGTH), "stopped")
  redis.call("LPOP", settlement.list)
  return 1, settlement.now
end

--@define park_for_pause
-- Record in `unhandled` that a group is waiting for a paused topic, and return its next due time. The head keeps its
-- last error. If it has none, it gets an empty one, so that clear_head_state deletes the record.
--@include format_int
--@include get_paused_topic
--@include find_topic_pause
--@include reserve_slot
local function park_for_pause(shard, settlement, reason, delay_ms)
  local key, group = shard.prefix .. ":unhandled", settlement.group
  if not find_topic_pause(shard, get_paused_topic(reason) or "") then return settlement.now end -- Resumed meanwhile.
  reserve_slot(shard, group)
  redis.call("HSETNX", shard.prefix .. ":errors", group, "")
  shard.size.errors = math.max(shard.size.errors, 1)
  local stored = redis.pcall("HGET", key, group)
  local since = type(stored) == "string" and string.match(stored, "^%d+") or format_int(shard.now_ms)
  redis.pcall("HSET", key, group, since .. " " .. reason)
  local expires_ms = tonumber(string.sub(redis.call("LINDEX", settlement.list, "0"), EXPIRES_START, HEADER_LENGTH)) or 0
  return math.min(settlement.now + delay_ms, expires_ms > 0 and expires_ms or math.huge)
end

--@define isolate_unfinished
-- Isolate the unfinished messages of a lease; see extend_batch. Call this after ack_batch_prefix, which deletes
-- the lease's own record. A record that remains already isolates the head, and is kept.
--@include format_int
--@include get_batch_ttl_ms
local function isolate_unfinished(shard, settlement, delay_ms)
  local count = math.max(1, tonumber(settlement.batch_size or "1") - tonumber(settlement.done or "0"))
  local lease_ms = redis.call("PTTL", shard.prefix .. ":lock:" .. settlement.group)
  redis.call("SET", shard.prefix .. ":batch:" .. settlement.group, format_int(-count),
    "PX", format_int(tonumber(get_batch_ttl_ms(lease_ms)) + delay_ms), "NX")
end

--@define end_leases
-- Delete the locks and requeue the groups in one step. Every lease ends through this function. See
-- place_groups for the format of `rows`.
--@include place_groups
local function end_leases(shard, rows)
  if #rows == 0 then return end
  local locks, groups = {}, {}
  for index, row in ipairs(rows) do
    groups[index] = row[1]
    locks[index] = shard.prefix .. ":lock:" .. row[1]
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
  local batch_key, popped = shard.prefix .. ":batch:" .. settlement.group, tonumber(settlement.done)
  -- After a crash, each acknowledgement reduces the number of isolated messages by one.
  local remaining = 0
  if settlement.batch_size == "-1" then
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
  local chunk, messages = {}, 0
  for index, row in ipairs(rows) do
    decrement_deliveries(shard, row[1])
    clear_blame(shard, row[1])
    local batch_size = get_batch_size(shard, row[1])
    if batch_size > 1 then redis.call("DEL", shard.prefix .. ":batch:" .. row[1]) end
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

--@define record_failure
-- Count a failure of a group's head and return the time of its first failure. If that time is passed as
-- `first_ms`, update the separate transient error count in `outages` instead.
--@include format_int
local function record_failure(shard, group, first_ms)
  local key = shard.prefix .. (first_ms and ":outages" or ":failures")
  local stored = redis.pcall("HGET", key, group)
  local count, since = string.match(type(stored) == "string" and stored or "", "^(%d+) (%d+)$")
  -- Discard a count that a version 0.1 worker left over from an earlier head.
  if first_ms and since and tonumber(since) < tonumber(first_ms) then count, since = nil, nil end
  since = since or format_int(shard.now_ms)
  -- Use pcall because `outages` is not type-checked and the script has already written.
  redis.pcall("HSET", key, group, format_int((tonumber(count) or 0) + 1) .. " " .. since)
  if not first_ms then shard.size.failures = math.max(shard.size.failures, 1) end
  return since
end

--@define get_failure_count
-- Return the failure count of a group's head as a string.
local function get_failure_count(shard, group)
  return string.match(redis.call("HGET", shard.prefix .. ":failures", group) or "", "^%d+") or "0"
end

--@define record_error
-- Store the last error of a group's head. If `topic` is given, also record when the group started waiting for
-- a handler of that topic. The optional `details` are the topic and traceback; the number of stored
-- tracebacks is capped.
--@include format_int
local MAX_TRACEBACKS = 10000

local function record_details(shard, group, details)
  local key = shard.prefix .. ":details"
  -- Use pcall because `details` is not type-checked and the script has already written.
  local count = redis.pcall("HLEN", key)
  if type(count) == "number" and count >= MAX_TRACEBACKS then
    -- Errors are grouped by their innermost frame.
    local frame = string.match(details, '^.*(  File "[^\n]*)')
    details = string.match(details, "^[^\n]*") .. (frame and "\n" .. frame or "")
  end
  redis.pcall("HSET", key, group, format_int(shard.now_ms) .. " " .. details)
end

local function record_error(shard, group, text, topic, details)
  if (details or "") ~= "" then record_details(shard, group, details) end
  local is_first = redis.call("HSET", shard.prefix .. ":errors", group, text) == 1
  shard.size.errors = math.max(shard.size.errors, 1)
  local key = shard.prefix .. ":unhandled"
  if not topic then return is_first or redis.pcall("HDEL", key, group) end
  local stored = redis.pcall("HGET", key, group)
  local since = type(stored) == "string" and string.match(stored, "^%d+") or format_int(shard.now_ms)
  redis.pcall("HSET", key, group, since .. " " .. topic)
end

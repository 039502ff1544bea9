-- Apply the outcomes other than ack. worker/_settle.lua describes the fields of a settlement.
--
-- In a batch, the `done` messages that succeeded are removed first, so an outcome applies to the current head of
-- `settlement.list`. To park a group is to make it due later. A durable queue journals changes for its database, from
-- which lost messages are restored; see durable/_kept.lua.
-- A subgroup holds one started message of a concurrent group, its parent. To run, it needs one of the parent's slots,
-- whose number is the parent's width; see common/_concurrency.lua.

--@define parse_outcome
-- Set a settlement's named fields from its `value`:
--   dead, dead_group, halt  `reason`
--   retry                   `delay_ms`, and `is_outage` if " outage" follows, which marks a transient error
--   crash                   `delay_ms`
--   retry, crash            also `is_slow` if the value ends with " slow"; see worker/_slow_retries.lua
--   release                 `release_kind`, and the fields in angle brackets below
-- release_kind  value                     effect
--   delay       "<delay_ms>"              park the group
--   delay       "<delay_ms> slow"         the same after a timeout that has ended its process; sets `is_slow`
--   error       "<delay_ms>"              the same, and store the settlement's error
--   unhandled   "<delay_ms> <topic>"      the same as `error`, and wait for a worker that has the topic's handler
--   snooze      "<delay_ms> snooze"       park it, and record when its head was first snoozed
--   quarantine  "<delay_ms> quarantine"   park it for an isolation process
--   split       "<delay_ms> split"        park it, and isolate the unfinished messages
--   pause       "<delay_ms> <reason>"     park it while a topic is paused; the reason is "<label>\npaused <topic>"
--   cancel      "0 cancel"                remove a task that has raised TaskCancelled; sets `has_stopped`
--   cancel      "0 cancel failed"         remove a cancelled task that has raised another error
--   front       "front"                   make the group due since its head was published
--   unclaim     "at <claimed_score>"      restore the score that the group had when it was claimed

-- Return the `release_kind`, and set that kind's fields. `note` is the part of `value` after the delay.
local function parse_release(settlement, note)
  if settlement.value == "front" then return "front" end
  if not settlement.delay_ms then
    settlement.claimed_score = tonumber(string.match(settlement.value, "^at (.*)$") or "")
    return "unclaim"
  end
  -- Only the error distinguishes a topic that is named "snooze" from a snooze.
  if settlement.error ~= "" then
    if note == "" then return "error" end
    settlement.topic = note
    return "unhandled"
  end
  if note == "" or note == "slow" then
    settlement.is_slow = note == "slow"
    return "delay"
  end
  if note == "snooze" or note == "quarantine" or note == "split" then return note end
  if note == "cancel" or note == "cancel failed" then
    settlement.has_stopped = note == "cancel"
    return "cancel"
  end
  settlement.reason = note
  return "pause"
end

local function parse_outcome(settlement)
  local outcome = settlement.outcome
  if outcome == "dead" or outcome == "dead_group" or outcome == "halt" then
    settlement.reason = settlement.value
    return
  end
  local delay_ms, note = string.match(settlement.value, "^(%d+) ?(.*)$")
  settlement.delay_ms = delay_ms and tonumber(delay_ms)
  if outcome == "retry" then settlement.is_outage = note == "outage" or note == "outage slow" end
  if outcome ~= "release" then settlement.is_slow = note == "slow" or note == "outage slow" end
  if outcome == "release" then settlement.release_kind = parse_release(settlement, note) end
end

--@define apply_failure_or_release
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
--@include is_cancelled
--@lazy record_outage
--@lazy record_snooze
--@lazy record_cascade
--@lazy isolate_unfinished
--@lazy add_suspect
--@lazy park_for_pause
--@lazy settle_cancelled
--@lazy record_declined
--@lazy keep_task_record
--@lazy record_slow_failure
--@include forget_slow_failure

-- One function for each outcome. Each returns the number of messages that it removed, and the group's next due time.
local outcomes = {}

function outcomes.retry(shard, settlement)
  local first_ms = record_failure(shard, settlement.group)
  if settlement.is_outage then record_outage(shard, settlement.group, first_ms) end
  record_error(shard, settlement.group, settlement.error, nil, settlement.details)
  return 0, settlement.now + settlement.delay_ms
end

-- The delivery stays counted and no failure is recorded, which is also what a real crash leaves behind.
function outcomes.crash(shard, settlement)
  record_error(shard, settlement.group, settlement.error, nil, settlement.details)
  if settlement.batch_size then
    local unfinished = tonumber(settlement.batch_size) - tonumber(settlement.done)
    -- Any unfinished message may be the cause, so they are redelivered one at a time.
    if unfinished > 1 then isolate_unfinished(shard, settlement) end
  end
  return 0, settlement.now + settlement.delay_ms
end

-- Give a lease back without counting its delivery. The kinds of release are listed at the top of this file.
function outcomes.release(shard, settlement)
  local kind = settlement.release_kind
  decrement_deliveries(shard, settlement.group)
  if kind == "front" then
    local head = redis.call("LINDEX", settlement.list, "0")
    local published = string.match(string.sub(head, PUBLISHED_START, PUBLISHED_END), "^%d+$")
    if not published then return 0, settlement.now end -- The element is corrupt.
    return 0, math.min(settlement.now, tonumber(published))
  elseif kind == "unclaim" then
    local score = settlement.claimed_score
    -- 17 digits reproduce the score exactly, whereas format_score would round it.
    if score and score <= shard.now then settlement.place = string.format("%.17g", score) end
    return 0, settlement.now
  elseif kind == "pause" then
    return 0, park_for_pause(shard, settlement)
  elseif kind == "error" or kind == "unhandled" then
    record_error(shard, settlement.group, settlement.error, settlement.topic)
  elseif kind == "snooze" then
    record_snooze(shard, settlement.group)
  elseif kind == "quarantine" then
    add_suspect(shard, settlement)
  elseif kind == "split" then
    isolate_unfinished(shard, settlement)
  end
  return 0, settlement.now + settlement.delay_ms
end

-- Remove a head whose handler raised an expected error. Its worker has sent the history entry and any task result.
function outcomes.decline(shard, settlement)
  record_declined(shard, redis.call("LPOP", settlement.list))
  return 1, settlement.now
end

-- Count the final handler failure. Worker crashes (reason "poison") do not count as failures.
local function count_last_failure(shard, settlement)
  if settlement.reason ~= "poison" then record_failure(shard, settlement.group) end
end

-- Halt a group until an operator resumes it.
local function halt_group(shard, settlement)
  local record = "halted " .. format_int(shard.now_ms) .. " " .. settlement.reason
  -- Preserve a pause that was set during the lease by storing it on a second line.
  local pause = shard.size.paused > 0 and redis.call("HGET", shard.prefix .. ":paused", settlement.group)
  if pause then record = record .. "\n" .. pause end
  redis.call("HSET", shard.prefix .. ":paused", settlement.group, record)
  shard.size.paused = 1 -- So that place_groups looks for the halt.
  record_error(shard, settlement.group, settlement.error, nil, settlement.details)
  local head = redis.call("LINDEX", settlement.list, "0")
  -- If the head is a task, extend the TTL of its record, because the task may run again after the halt.
  keep_task_record(shard, string.sub(head, 1, ID_LENGTH))
  return 0, settlement.now
end

function outcomes.halt(shard, settlement)
  count_last_failure(shard, settlement)
  return halt_group(shard, settlement)
end

function outcomes.dead(shard, settlement)
  count_last_failure(shard, settlement)
  local ok, error_text = dead_letter(shard, settlement.group, settlement.tier, settlement.reason,
    settlement.error, settlement.details)
  if ok then return 1, settlement.now end
  -- The dead-letter stream rejected the entry. Halt the group so that the message is neither lost nor
  -- overtaken, and operators can see the error.
  settlement.outcome = "halt"
  settlement.error = error_text .. "; " .. settlement.error
  return halt_group(shard, settlement)
end

-- Dead-letter the head and mark the messages after it. There can be any number of them, so later claims
-- dead-letter them 100 at a time.
function outcomes.dead_group(shard, settlement)
  -- In a batch, the failed message may differ from settlement.id, which is the first leased message.
  local id = string.sub(redis.call("LINDEX", shard.prefix .. ":q:" .. settlement.group, 0), 1, ID_LENGTH)
  -- The messages that follow a subgroup's head wait in its parent's list.
  local cascade_group = get_parent_group(settlement.group) or settlement.group
  local remaining = try_read("LLEN", shard.prefix .. ":q:" .. cascade_group) or 0
  if cascade_group == settlement.group then remaining = remaining - 1 end -- Don't count the head.
  if remaining <= 0 then return outcomes.dead(shard, settlement) end

  -- Journal this first, so that the head is never restored as a dead letter while the rest would run.
  record_cascade(shard, cascade_group, id)
  local popped, due = outcomes.dead(shard, settlement)
  local has_halted_instead = popped == 0
  if has_halted_instead then
    record_cascade(shard, cascade_group, "") -- An empty id revokes the journal entry.
  else
    -- Tell later claims how many messages to dead-letter, and which message caused it; see dead_letter_remaining.
    redis.call("HSET", shard.prefix .. ":doomed", cascade_group, format_int(remaining) .. " " .. id)
    set_flag(shard, "doomed", true)
  end
  return popped, due
end

local function apply_failure_or_release(shard, settlement)
  local head = settlement.head
  local has_new_head = (settlement.done or "0") ~= "0" -- ack_batch_prefix has removed the `done` messages.
  if has_new_head then head = redis.call("LINDEX", settlement.list, "0") or "" end
  -- The worker may not know that the task was cancelled. An expected error is the task's answer, like a return value.
  local is_marked = settlement.outcome ~= "decline" and is_cancelled(head)
  if is_marked or settlement.release_kind == "cancel" then return settle_cancelled(shard, settlement, head) end
  local has_stopped_retrying = settlement.outcome == "halt" or settlement.release_kind == "snooze"
  if settlement.is_slow then
    record_slow_failure(shard, settlement)
  elseif has_stopped_retrying and shard.size.errors > 0 then
    forget_slow_failure(shard, settlement.group)
  end
  return outcomes[settlement.outcome](shard, settlement)
end

--@define settle_cancelled
-- Remove a cancelled head instead of applying the settlement's outcome.
--@include decrement_deliveries
--@include forget_start
--@include record_cancelled
local function settle_cancelled(shard, settlement, head)
  settlement.outcome = "cancel"
  local unfinished = math.max(1, tonumber(settlement.batch_size or "1") - tonumber(settlement.done or "0"))
  local is_unstarted = (settlement.unused or 0) >= unfinished
  if is_unstarted then
    forget_start(shard, head, settlement.token)
    decrement_deliveries(shard, settlement.group)
  end
  local uses_workers_entry = record_cancelled(shard, settlement.group, head, {
    state = settlement.has_stopped and "stopped" or "ended",
    has_history = settlement.release_kind == "cancel",
  })
  settlement.is_recorded = not uses_workers_entry
  redis.call("LPOP", settlement.list)
  return 1, settlement.now
end

--@define record_declined
-- Record a declined message in its receipt, and in a durable queue's journal so that it isn't restored.
--@include try_read
--@include write_receipts
--@include journal_finished
local function record_declined(shard, element)
  if try_read("GET", shard.prefix .. ":watched") then write_receipts(shard, { element }, "declined") end
  journal_finished(shard, string.sub(element, 1, ID_LENGTH)) -- count_unrecorded leaves these messages out.
end

--@define park_for_pause
-- Record in `unhandled` that a group is waiting for a paused topic, and return its next due time.
--@include get_paused_topic
--@include find_topic_pause
--@include reserve_slot
--@include record_unhandled
local function park_for_pause(shard, settlement)
  local group = settlement.group
  local is_still_paused = find_topic_pause(shard, get_paused_topic(settlement.reason) or "")
  if not is_still_paused then return settlement.now end
  reserve_slot(shard, group) -- A subgroup keeps its slot, so that later messages can't take it.
  -- When the head leaves its group, clear_head_state only cleans `unhandled` if the head has an entry in `errors`. A
  -- head without an error therefore gets an empty entry. That function skips `errors` if its cached size is 0.
  redis.call("HSETNX", shard.prefix .. ":errors", group, "")
  shard.size.errors = math.max(shard.size.errors, 1)
  record_unhandled(shard, group, settlement.reason)

  -- The group is due no later than its head expires, so that a claim can drop the head.
  local due = settlement.now + settlement.delay_ms
  local head = redis.call("LINDEX", settlement.list, "0")
  local expires_ms = tonumber(string.sub(head, EXPIRES_START, HEADER_LENGTH)) or 0
  if expires_ms > 0 then return math.min(due, expires_ms) end
  return due
end

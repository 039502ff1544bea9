-- Deduplicate, order and defer messages relayed from the outbox.
-- Several senders may send the same row, so the sorted set `relayed:<database>` records the id of each stored
-- message. The sign of the score says how long the record is needed:
--   negative  the row may still exist, so the record must stay. The score is the negated storage time in ms
--   positive  the row has been deleted and can't be read again. The score is the time at which the record expires
-- The set also has two other kinds of member that expire: call ids (see record_relayed) and commit times (see
-- keep_delay_order). The messages come from parse_messages. `sender` comes from publish_from_outbox, and has:
--   database          the name of the outbox's database
--   read_ms           the server time before the rows were read
--   deleted_ids       the space-separated ids of messages whose rows have been deleted
--   call_id           an id to record as proof that the shard has this call's messages, or ""
--   required_call_id  the id of an earlier call that the shard must still have, or ""

--@define find_relayed
-- Return the outbox messages in this call that were already stored, as {[id] = true}. Return nil if the rows
-- were read so long ago that their deduplication records may have expired, or if the shard has lost the
-- id of an earlier call whose rows the sender skipped; see outbox/senders/unconfirmed_rows.py.
--@include read
local MAX_READ_AGE_MS = 60000

local function find_relayed(shard, sender, messages, is_durable)
  if sender.read_ms < shard.now_ms - MAX_READ_AGE_MS then return nil end
  local relayed = shard.prefix .. ":relayed:" .. sender.database
  if sender.required_call_id ~= "" and not read("ZSCORE", relayed, sender.required_call_id) then return nil end
  -- A durable queue moves each sent row from the outbox to its "kept" rows, whose ids are in `kept:<database>`.
  -- A crash of the database can return a kept row to the outbox after its record has expired, so look among the
  -- ids of kept rows too. A durable send does that in verify_tails instead.
  local kept = shard.prefix .. ":kept:" .. sender.database
  local has_kept = not is_durable and read("HLEN", kept) > 0
  local known = {}
  if read("ZCARD", relayed) == 0 and not has_kept then return known end
  for _, message in ipairs(messages) do
    local id = message.id
    if redis.call("ZSCORE", relayed, id) then
      known[id] = true
    elseif has_kept and redis.call("HEXISTS", kept, id) == 1 then
      known[id] = true
    end
  end
  return known
end

--@define record_relayed
-- Record outbox messages as stored, and expire the records of the rows that the sender has deleted; see
-- expire_relayed. The call's id, if any, expires like a deleted row.
--@include format_int
--@include expire_relayed
local function record_relayed(shard, sender, stored_ids)
  local relayed = shard.prefix .. ":relayed:" .. sender.database
  for id in pairs(stored_ids) do redis.call("ZADD", relayed, "NX", format_int(-shard.now_ms), id) end
  local expiring = sender.deleted_ids
  if sender.call_id ~= "" then
    -- expire_relayed sets the real score, but only updates existing members.
    redis.call("ZADD", relayed, "0", sender.call_id)
    expiring = expiring .. " " .. sender.call_id
  end
  expire_relayed(shard, relayed, string.gmatch(expiring, "%S+"))
end

--@define expire_relayed
-- Expire the records of outbox messages one minute after their rows were deleted, when no call that read them
-- can still be accepted. `deleted` iterates over the newly deleted ids.
--@include format_int
local RELAYED_TTL_MS = 60000

local function expire_relayed(shard, relayed, deleted)
  for id in deleted do redis.call("ZADD", relayed, "XX", format_int(shard.now_ms + RELAYED_TTL_MS), id) end
  redis.call("ZREMRANGEBYSCORE", relayed, "0", format_int(shard.now_ms))
end

--@define order_rows
-- Sort new outbox messages into the order in which they would have joined their groups if each had been sent
-- on commit. outbox/commit_times.py applies the same rule across calls. Return the members and scores that the
-- caller must add to `relayed`.
-- Invariants: within a group, a message never overtakes an earlier one that is unscheduled or has the same
-- delay, even if the publishers' clocks disagree.
-- For example, A is committed at 0 s with a delay of 5 s, B at 2 s and C at 8 s. If all are sent at 10 s, the order
-- is B, A, C. The list is sorted in place, and the times of its scheduled messages are updated.

-- How long `relayed` remembers when a delay started. Resharding replaces each score with a whole number that says
-- nothing about the start, so the half millisecond marks the scores that are still valid.
local COMMIT_TTL_MS = 60000.5

-- Return the time from which to measure a message's delay. That is its commit time, unless the group's previous
-- message with the same delay started later, as when that message's publisher has a clock that is ahead.
-- For each delay and group, `relayed` has a member whose score is the last start time plus COMMIT_TTL_MS.
-- `new_scores` collects the scores that this call has yet to store.
local function keep_delay_order(shard, relayed, new_scores, message)
  local member = message.delay_ms .. " " .. message.group
  -- fakeredis has no sha1hex.
  if redis.sha1hex then member = redis.sha1hex(member) end
  local previous_score = new_scores[member]
  local is_from_earlier_call = not previous_score
  if is_from_earlier_call then previous_score = tonumber(redis.call("ZSCORE", relayed, member)) or 0 end
  local has_previous_start = previous_score % 1 ~= 0 -- A whole score is missing or invalid; see COMMIT_TTL_MS.
  local previous_start_ms = previous_score - COMMIT_TTL_MS

  local start_ms = message.committed_ms
  if has_previous_start and previous_start_ms > start_ms then
    start_ms = previous_start_ms
    -- Avoid a tie. It would be broken by id, and another publisher's ids come from its own clock.
    if is_from_earlier_call then start_ms = start_ms + 1 end
    start_ms = math.min(start_ms, shard.now_ms) -- A delay never starts in the future.
  end
  new_scores[member] = start_ms + COMMIT_TTL_MS
  return start_ms
end

-- Set a scheduled message's final due time and publish time.
local function set_scheduled_times(shard, relayed, new_scores, message)
  local start_ms = message.committed_ms
  local is_grouped = message.group ~= message.id
  if message.delay_ms and is_grouped then
    start_ms = keep_delay_order(shard, relayed, new_scores, message)
    message.due_ms = start_ms + message.delay_ms
    -- The due time can only have moved later.
    if message.due_ms > shard.now_ms then message.wait_until_ms = message.due_ms end
  end
  -- Replace the element's publish time, which is the current time. The message can join its group behind newer
  -- messages, and a coalescing handler must not take it for the newest; see worker/supersede.lua.
  local expiry_and_body = string.sub(message.element, EXPIRES_START)
  message.element = message.id .. string.format(TIMESTAMP_FORMAT, start_ms) .. expiry_and_body
end

local function order_rows(shard, database, new_messages)
  local relayed = shard.prefix .. ":relayed:" .. database
  local new_scores = {}
  -- By group, when its last unscheduled message joins it. No later row may join before that.
  local last_unscheduled_ms = {}
  local has_overdue = false
  for _, message in ipairs(new_messages) do
    -- The sort keys are `joins_ms`, when the message would have joined its group, and then `tie_ms`.
    local earliest_ms = math.max(last_unscheduled_ms[message.group] or 0, message.committed_ms)
    message.joins_ms = earliest_ms
    message.tie_ms = earliest_ms
    local is_scheduled = message.due_ms and message.due_ms > message.committed_ms and not message.hold
    if is_scheduled then
      set_scheduled_times(shard, relayed, new_scores, message)
      -- An overdue message became due while it was in the outbox, and so joins its group in this call.
      local is_overdue = not message.wait_until_ms
      if is_overdue then
        -- The extra millisecond puts the message behind the group's last unscheduled message.
        message.joins_ms = math.max(earliest_ms + 1, message.due_ms)
        message.tie_ms = message.due_ms
        has_overdue = true
      end
    else
      last_unscheduled_ms[message.group] = earliest_ms
    end
  end
  -- Only an overdue message can be out of order within its group.
  if has_overdue then
    table.sort(new_messages, function(a, b)
      if a.joins_ms ~= b.joins_ms then return a.joins_ms < b.joins_ms end
      if a.tie_ms ~= b.tie_ms then return a.tie_ms < b.tie_ms end
      return a.number < b.number
    end)
  end
  return new_scores
end

--@define split_by_capacity
-- Return the outbox messages that fit in their groups, and the indexes of those that must stay in the outbox.
-- Once a message does not fit, all later messages of its group stay too.
--@include read
local function split_by_capacity(shard, new_messages, max_depth)
  local accepted = {}
  local full = {}
  -- By group, the depth that it would have with all of its messages so far.
  local depths = {}
  for _, message in ipairs(new_messages) do
    local depth = depths[message.group] or read("LLEN", shard.prefix .. ":q:" .. message.group)
    local joins_now = message.hold or not message.wait_until_ms
    if joins_now then depth = depth + 1 end
    depths[message.group] = depth
    if depth > max_depth then
      full[#full + 1] = message.number
    else
      accepted[#accepted + 1] = message
    end
  end
  return accepted, full
end

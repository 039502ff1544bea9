-- Deduplicate, order and defer messages relayed from the outbox.

--@define find_relayed
-- Return the outbox messages in this call that were already stored, as {[id] = true}. Return nil if the rows
-- were read so long ago that their deduplication records may have expired, or if the shard has lost the
-- id of an earlier call whose rows the sender skipped; see outbox/senders/unconfirmed_rows.py.
-- In `relayed`, a message's score is its negated storage time in ms until its row is known to be deleted, and
-- its expiry time afterwards; see `relay`. That is sufficient because a deleted row cannot be read again.
--@include read
local MAX_READ_AGE_MS = 60000

local function find_relayed(shard, sender, messages, is_durable)
  if sender.read_ms < shard.now_ms - MAX_READ_AGE_MS then return nil end
  local relayed = shard.prefix .. ":relayed:" .. sender.database
  if sender.required_call_id ~= "" and not read("ZSCORE", relayed, sender.required_call_id) then return nil end
  -- A crash of the database can return a kept row to the outbox. A durable send checks for that in verify_tails.
  local kept = shard.prefix .. ":kept:" .. sender.database
  local has_kept = not is_durable and read("HLEN", kept) > 0
  local known = {}
  if read("ZCARD", relayed) == 0 and not has_kept then return known end
  for _, message in ipairs(messages) do
    local id = message.id
    if redis.call("ZSCORE", relayed, id) or has_kept and redis.call("HEXISTS", kept, id) == 1 then known[id] = true end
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
-- delay, even if the publishers' clocks disagree. To ensure this, `relayed` keeps the last commit time per
-- delay and group for a minute. The half millisecond marks a valid score, because resharding copies members
-- with new integer scores.
-- A scheduled message's publish time is its commit time. It can join its group behind newer messages, and
-- `supersede` must see that it is older.
local COMMIT_TTL_MS = 60000.5

local function keep_delay_order(shard, relayed, scores, message)
  local member = message.delay_ms .. " " .. message.group
  if redis.sha1hex then member = redis.sha1hex(member) end -- fakeredis has no sha1hex
  local last = scores[member] or tonumber(redis.call("ZSCORE", relayed, member)) or 0
  local from_ms = message.committed_ms
  if last % 1 ~= 0 and last - COMMIT_TTL_MS > from_ms then
    -- Ties are broken by id, and another publisher's ids come from its own clock.
    from_ms = math.min(last - COMMIT_TTL_MS + (scores[member] and 0 or 1), shard.now_ms)
  end
  scores[member] = from_ms + COMMIT_TTL_MS
  message.due_ms = from_ms + message.delay_ms
  message.due = message.due_ms > shard.now_ms and message.due_ms or nil
  return from_ms
end

local function order_rows(shard, database, new_messages)
  local relayed = shard.prefix .. ":relayed:" .. database
  local scores, floors, has_overdue = {}, {}, false
  for _, message in ipairs(new_messages) do
    local is_scheduled = message.due_ms and message.due_ms > message.committed_ms and not message.hold
    if is_scheduled then
      local published_ms = message.committed_ms
      if message.delay_ms and message.group ~= message.id then
        published_ms = keep_delay_order(shard, relayed, scores, message)
      end
      message.element = message.id .. string.format(TIMESTAMP_FORMAT, published_ms)
        .. string.sub(message.element, EXPIRES_START)
    end
    message.joins_ms = math.max(floors[message.group] or 0, message.committed_ms)
    message.tie_ms = message.joins_ms
    if not is_scheduled then
      floors[message.group] = message.joins_ms
    elseif not message.due then
      message.joins_ms = math.max(message.joins_ms + 1, message.due_ms)
      message.tie_ms = message.due_ms
      has_overdue = true
    end
  end
  if has_overdue then
    table.sort(new_messages, function(a, b)
      if a.joins_ms ~= b.joins_ms then return a.joins_ms < b.joins_ms end
      if a.tie_ms ~= b.tie_ms then return a.tie_ms < b.tie_ms end
      return a.number < b.number
    end)
  end
  return scores
end

--@define split_by_capacity
-- Return the outbox messages that fit in their groups, and the indexes of those that must stay in the outbox.
-- Once a message does not fit, all later messages of its group stay too.
--@include read
local function split_by_capacity(shard, new_messages, max_depth)
  local accepted, full, capacity = {}, {}, {}
  for _, message in ipairs(new_messages) do
    local remaining = capacity[message.group] or max_depth - read("LLEN", shard.prefix .. ":q:" .. message.group)
    if remaining >= 0 and (message.hold or not message.due) then remaining = remaining - 1 end
    capacity[message.group] = remaining
    if remaining < 0 then full[#full + 1] = message.number else accepted[#accepted + 1] = message end
  end
  return accepted, full
end

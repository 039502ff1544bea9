-- Move a group's data out of its shard and into a migration batch.
--
-- sharding/pack.lua defines `batch`. Each batch.add(kind, …) appends a row, which the target shard passes to
-- unpackers[kind] in sharding/_unpacking.lua. A row's values are the parameters of that function.
--
-- A durable queue keeps a database row for each message, and the shard lists their ids in `kept:<database>`. pack_kept
-- moves such an id, and does nothing in other queues. `relayed:<database>` has the ids of the outbox messages that the
-- shard has stored. An id's score is negative until its outbox row is deleted.

--@define pack_group
-- Pack as much of a group as fits in the migration batch. Return whether the group is fully packed.
-- Invariants: messages are packed from the head, followed by scheduled messages in order of due time.
--@include format_int
--@include format_score
--@include increment
--@include read
--@include get_tier
--@include set_flag
--@include get_gathering
--@include take_snooze
--@include pack_kept
--@include pack_related
--@include read_failures
--@include read_waiting_retry
local GROUP_STATE_HASHES = { "attempts", "failures", "outages", "errors", "unhandled", "details", "paused", "rates",
  "doomed", "wide", "slow" }
-- While one of these hashes has entries, the queue flag of the same name must be set.
local FLAGGED_HASHES = { rates = true, doomed = true, wide = true }
local MEMBER_COST_BYTES = 1000 -- Bounds the work per batch even if the members refer to data that no longer exists.

-- Pack the counters, errors and operator settings of a group or subgroup.
local function pack_group_state(shard, batch, name)
  -- Called for its side effect: it applies this shard's `resumed:` keys, which the target may lack, to `failures`.
  read_failures(shard, name)
  for _, hash in ipairs(GROUP_STATE_HASHES) do
    local key = shard.prefix .. ":" .. hash
    local value = read("HMGET", key, name)[1]
    if value then
      batch.add("field", name, hash, value)
      redis.call("HDEL", key, name)
      if FLAGGED_HASHES[hash] then set_flag(shard, hash, redis.call("HLEN", key) > 0) end
    end
  end
  redis.call("HDEL", shard.prefix .. ":holders", name) -- Left by an expired lease.
  pack_related(shard, batch, "key", "batch:" .. name) -- How many messages must be leased individually.
  pack_related(shard, batch, "key", "blame:" .. name) -- Evidence about the head's crashes.
  pack_related(shard, batch, "key", "tat:" .. name) -- The rate limiter's state.
end

-- Return the ready-set score that a group or subgroup should get in the target shard.
local function get_due_after_move(shard, name, tier)
  local now = format_score(shard.now)
  -- A batching window doesn't migrate. The next claim in the target shard opens the rest of the window again.
  if get_gathering(shard, name) then return now end
  -- Neither does the line in which a retry waits for a turn. The next claim adds it to the target's line.
  local retry = shard.size.slow > 0 and read_waiting_retry(shard, name, tier)
  if retry then return format_int(retry.since_ms) end
  local due = redis.call("ZSCORE", shard.prefix .. ":ready:" .. tier, name)
  -- `unpack` gives a paused group its infinite score again.
  if not due or due == "inf" then return now end
  return due
end

-- Pack the first message of a list, with the records that are stored under its id.
local function pack_head(shard, batch, list)
  local element = redis.call("LPOP", list)
  local id = string.sub(element, 1, ID_LENGTH)
  pack_kept(shard, batch, id) -- First, because unpackers.message may need to know whether the message is kept.
  batch.add("message", element)
  pack_related(shard, batch, "key", "redriven:" .. id) -- The message's redrive count.
  -- A message that was published with `hold` is in the list, but also has scheduling records.
  if shard.size.holding > 0 then pack_related(shard, batch, "scheduled", id, "scheduled:held") end
end

-- Pack the state of a group or subgroup, and as many of its messages as fit. Return whether all of them did.
local function pack_list(shard, batch, name)
  local prefix = shard.prefix
  local list = prefix .. ":q:" .. name
  local depth = read("LLEN", list)
  local tier = get_tier(shard, name)
  local head = redis.call("LINDEX", list, "0") or ""
  -- If the head has been snoozed, take_snooze deletes its entry in `snoozed`. The entry's name includes the failure
  -- count, so this must precede pack_group_state, which removes that count.
  local snoozed_ms, snooze_member = take_snooze(shard, name, head)
  if snoozed_ms then batch.add("snooze", snooze_member, snoozed_ms) end
  local due = get_due_after_move(shard, name, tier)
  pack_group_state(shard, batch, name)
  -- A concurrent group has a tier even if all of its messages are in subgroups.
  if depth > 0 or redis.call("HEXISTS", prefix .. ":prio", name) == 1 then
    batch.add("group", name, tier, due, format_score(shard.now))
  end

  -- The head is packed even if the batch is full, so that it moves together with its state.
  local packed = 0
  while packed < depth do
    pack_head(shard, batch, list)
    packed = packed + 1
    if not batch.has_room() then break end
  end
  if packed > 0 then increment(prefix .. ":backlog", tier, format_int(-packed)) end
  if packed < depth then return false end
  redis.call("ZREM", prefix .. ":ready:" .. tier, name)
  redis.call("HDEL", prefix .. ":prio", name)
  return true
end

-- Pack and remove sorted-set members up to `max_score` while the batch has room. Return whether all were packed.
local function pack_members(batch, key, max_score, pack_member)
  while batch.has_room() do
    local first = redis.call("ZRANGE", key, "-inf", max_score, "BYSCORE", "LIMIT", "0", "1", "WITHSCORES")
    local member, score = unpack(first)
    if not member then return true end
    pack_member(member, score)
    redis.call("ZREM", key, member)
    batch.bytes = batch.bytes + MEMBER_COST_BYTES
  end
  return false
end

local function pack_group(shard, batch, group)
  local function pack_item(member)
    local kind, name = string.match(member, "^(%a+) (.*)$") -- Such as "key result:<id>".
    pack_related(shard, batch, kind, name)
  end

  local function pack_subgroup(subgroup, slot_state)
    pack_list(shard, batch, subgroup) -- A subgroup has only a head, which always fits.
    batch.add("lane", subgroup, group, slot_state)
  end

  -- Each step removes what it packs, so the next batch continues where this batch became full.
  local related_key = shard.prefix .. ":belongings:" .. group
  -- Items with a negative score, such as results and dead letters, precede the messages; see mark_for_migration.
  if not pack_members(batch, related_key, "(0", pack_item) then return false end
  if not pack_members(batch, shard.prefix .. ":places:" .. group, "+inf", pack_subgroup) then return false end
  if not pack_list(shard, batch, group) then return false end
  -- The remaining items are the scheduled messages, and then the ids of a durable queue's finished messages.
  return pack_members(batch, related_key, "+inf", pack_item)
end

--@define pack_related
-- Add an item related to a group to the migration batch, if it still exists. `kind` names one of the `packers`.
--@include format_int
--@include flatten
--@include read_hash
--@include read_task_record
--@include delete_scheduled
--@include is_kept
--@include pack_kept
--@include get_entry_elements
local packers = {}

-- Copy a string, a hash or a task's record, given its key without the prefix. Return whether it exists.
-- Dedup keys are copied rather than moved, because publishers check them here until the group has migrated.
-- A task's id is also added to `batch.ids`, so that check_id_route rejects calls about the task while it migrates.
function packers.copy(shard, batch, name)
  local key = shard.prefix .. ":" .. name
  local key_type = redis.call("TYPE", key).ok
  local is_task_record = key_type == "list" and string.find(name, "^result:") ~= nil
  -- A duplicate or superseded task has only a `task:` key, so both kinds of key identify a task.
  local task_id = string.match(name, "^task:(.*)$")
  if is_task_record then task_id = string.match(name, "^result:(.*)$") end
  if task_id then table.insert(batch.ids, task_id) end

  local values
  if key_type == "string" then
    values = { redis.call("GET", key) }
  elseif key_type == "hash" then
    values = flatten(read_hash(key))
  elseif is_task_record then
    values = read_task_record(shard, task_id)
  else
    return false
  end
  local ttl_ms = redis.call("PTTL", key)
  batch.add("key", name, format_int(ttl_ms), key_type, unpack(values))
  return true
end

-- Move a key, given its name without the prefix.
function packers.key(shard, batch, name)
  local is_copied = packers.copy(shard, batch, name)
  if is_copied then redis.call("DEL", shard.prefix .. ":" .. name) end
end

-- Copy the record that an outbox message has been stored, so that the target doesn't store the message again.
function packers.relayed(shard, batch, id_and_database)
  local id = string.sub(id_and_database, 1, ID_LENGTH)
  local name = "relayed:" .. string.sub(id_and_database, ID_LENGTH + 1)
  local score = redis.call("ZSCORE", shard.prefix .. ":" .. name, id)
  if not score then return end
  if is_kept(shard, id) then return end -- pack_kept moves the record in the same batch as its message.
  local is_row_deleted = tonumber(score) > 0
  batch.add("relayed", name, id, is_row_deleted and "deleted" or "")
end

-- Move the id of a durable queue's message. Ids normally leave with their messages, and these items are packed after
-- all messages, so an id that is still here belongs to a finished message.
function packers.kept(shard, batch, id)
  local is_finished = true
  pack_kept(shard, batch, id, is_finished)
end

-- Move a dead letter, given its zero-padded entry id; see mark_dead_letters.
function packers.dead(shard, batch, padded_id)
  local died_ms, sequence = string.match(padded_id, "^0*(%d+)%-0*(%d+)$")
  local entry_id = died_ms .. "-" .. sequence
  local entry = redis.call("XRANGE", shard.prefix .. ":dead", entry_id, entry_id)[1]
  if not entry then return end
  -- The target assigns a new entry id, so save the original time in a last field, unless an earlier move has.
  local _, fields = unpack(entry)
  local last_field = fields[#fields - 1]
  if last_field ~= "died" then
    table.insert(fields, "died")
    table.insert(fields, died_ms)
  end
  local element = get_entry_elements({ entry })[1]
  pack_kept(shard, batch, string.sub(element, 1, ID_LENGTH))
  batch.add("dead", "", unpack(fields)) -- Every row has a name, but a dead letter needs none.
  redis.call("XDEL", shard.prefix .. ":dead", entry_id)
end

-- Move a scheduled message or, if `hash` is "scheduled:held", the scheduling records of a holding message.
function packers.scheduled(shard, batch, id, hash)
  local prefix = shard.prefix
  hash = hash or "scheduled:data"
  local stored = redis.call("HGET", prefix .. ":" .. hash, id)
  if not stored then return end
  pack_kept(shard, batch, id)
  local due = redis.call("ZSCORE", prefix .. ":scheduled", id) or "0"
  local dedup_key = redis.call("HGET", prefix .. ":scheduled:dedup", id) or ""
  batch.add("scheduled", id, due, hash, stored, dedup_key)
  table.insert(batch.ids, id) -- Calls about this message are rejected while it is in transit.
  delete_scheduled(shard, { id })
end

local function pack_related(shard, batch, kind, ...)
  packers[kind](shard, batch, ...)
end

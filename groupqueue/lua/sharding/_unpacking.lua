-- Apply the rows of a migration batch on its target shard. sharding/_migration.lua describes the protocol.
--
-- A durable queue keeps a database row for each message, and the shard lists their ids in `kept:<database>`. A holding
-- message was published with `hold`: it waits in its group's list, and blocks the group until it is due.

--@define unpack_row
-- Apply one row by passing its values to unpackers[kind]. The rows of a batch share this state:
--   shard.arriving  {group, tier, due} of the last "group" row, to which "message" rows belong
--   shard.has_gap   whether an earlier batch from the same source has been lost; see unpackers.follows
--   shard.due       group → due time, for the groups that received messages. The caller creates this table, and
--                   adds the groups to the ready sets after the last row.
--@include add_topic_pauses
--@include format_int
--@include format_score
--@include increment
--@include get_tier
--@include set_flag
--@include expire_relayed
--@include get_parent_group
--@include unpack_kept
--@include discard_kept
--@include record_dead_letter
local unpackers = {}

-- Store the id of a durable queue's message. `state` is "finished", or "" if the message follows.
function unpackers.kept(shard, database, id, group, state)
  unpack_kept(shard, database, id, group, state)
end

-- A durable queue starts each batch with the number of the previous batch that `source` packed for this shard. If
-- this shard has lost that batch, it may lack the first messages of a group; see unpackers.message.
function unpackers.follows(shard, previous_number, source)
  local move_key = shard.prefix .. ":move"
  local last_received = tonumber(redis.call("HGET", move_key, source) or "0")
  if last_received < tonumber(previous_number) then redis.call("HSET", move_key, "gap " .. source, "1") end
  shard.has_gap = redis.call("HEXISTS", move_key, "gap " .. source) == 1
end

-- Make this shard's future fencing tokens greater than `token`, the last token of the source.
function unpackers.token(shard, token)
  local token_us = tonumber(token)
  local own_token_us = tonumber(shard.size.fence) or 0 -- For this key, open_shard stores the value instead of a size.
  -- New tokens already follow both the clock and the shard's own last token.
  if token_us <= math.max(shard.now_us, own_token_us) then return end
  shard.size.fence = token
  redis.call("SET", shard.prefix .. ":fence", token)
  -- The token is ahead of this server's clock, which claims would mistake for a backward jump. Until the clock
  -- catches up, store the current time with nothing left to correct (the zeros); see correct_clock_jump.
  local clock_key = shard.prefix .. ":clock"
  local ahead_ms = math.ceil((token_us - shard.now_us) / 1000)
  redis.call("SET", clock_key, format_int(shard.now_us) .. " 0 0 0 0", "NX")
  redis.call("PEXPIRE", clock_key, format_int(ahead_ms))
end

-- Block claims of a group until its "arrived" row.
function unpackers.arriving(shard, group, token)
  redis.call("HSET", shard.prefix .. ":moving", group, MOVING_OPEN)
  unpackers.token(shard, token)
end

-- The source has handed the group over, so it can be claimed.
function unpackers.arrived(shard, group)
  redis.call("HDEL", shard.prefix .. ":moving", group)
end

-- Start a group or subgroup; the following "message" rows belong to it.
function unpackers.group(shard, group, tier, due, packed_at)
  redis.call("HSETNX", shard.prefix .. ":prio", group, tier)
  -- Both times are from the source's clock. If that clock is ahead, don't let the difference delay the group.
  local skew_ms = math.max(0, tonumber(packed_at) - shard.now)
  local due_ms = math.max(0, tonumber(due) - skew_ms)
  shard.arriving = { group = group, tier = get_tier(shard, group), due = format_score(due_ms) }
end

-- Append a message to the group of the last "group" row.
function unpackers.message(shard, element)
  local group = shard.arriving.group
  -- After a lost batch, this message could overtake earlier messages of its group. If the database keeps the message,
  -- drop it here, so that it is restored in order with the lost messages. A subgroup has no earlier messages.
  if shard.has_gap and not get_parent_group(group) then
    local is_discarded = discard_kept(shard, string.sub(element, 1, ID_LENGTH))
    if is_discarded then return end
  end
  redis.call("RPUSH", shard.prefix .. ":q:" .. group, element)
  increment(shard.prefix .. ":backlog", shard.arriving.tier, "1")
  shard.due[group] = shard.arriving.due
end

-- Store a group's entry in one of the shard's hashes, such as `attempts`.
function unpackers.field(shard, group, hash, value)
  redis.call("HSET", shard.prefix .. ":" .. hash, group, value)
  if hash == "slow" then redis.call("EXPIRE", shard.prefix .. ":slow", SLOW_TTL_SECONDS) end
end

-- `snoozed` is only informational, so a wrong type must not fail the batch.
function unpackers.snooze(shard, member, since_ms)
  redis.pcall("ZADD", shard.prefix .. ":snoozed", since_ms, member)
end

-- Register a subgroup with its concurrent group.
function unpackers.lane(shard, subgroup, group, slot_state)
  redis.call("ZADD", shard.prefix .. ":places:" .. group, slot_state, subgroup)
end

-- `hash` is "scheduled:data", or "scheduled:held" for a holding message.
function unpackers.scheduled(shard, id, due, hash, stored, dedup_key)
  redis.call("ZADD", shard.prefix .. ":scheduled", due, id)
  redis.call("HSET", shard.prefix .. ":" .. hash, id, stored)
  if dedup_key ~= "" then redis.call("HSET", shard.prefix .. ":scheduled:dedup", id, dedup_key) end
  if hash == "scheduled:held" then shard.size.holding = shard.size.holding + 1 end
end

-- Add a dead letter, given its fields and their values.
function unpackers.dead(shard, _, ...)
  redis.call("XADD", shard.prefix .. ":dead", "*", ...)
  record_dead_letter(shard, { ... }) -- Journal it again, because the source's journal may never be applied.
end

-- Return whether the schedule record at `key` is newer than the arriving record, which is {field, value, …}.
local function has_later_tick(key, arriving_fields)
  local arriving_tick_ms = 0
  for index = 1, #arriving_fields, 2 do
    if arriving_fields[index] == "tick" then arriving_tick_ms = tonumber(arriving_fields[index + 1]) or 0 end
  end
  local stored_tick_ms = tonumber(redis.pcall("HGET", key, "tick")) or 0
  return stored_tick_ms > arriving_tick_ms
end

-- A task that will never run has a `link` to the task that runs in its place, and a task that has superseded others is
-- `merged`. Add either kind to `links`, so that expire_links finds it. The source's `links` doesn't migrate.
local function list_if_linked(shard, id)
  local link, is_merged = unpack(redis.call("HMGET", shard.prefix .. ":task:" .. id, "link", "merged"))
  if not link and not is_merged then return end
  redis.pcall("RPUSH", shard.prefix .. ":links", id)
  redis.call("PEXPIRE", shard.prefix .. ":links", format_int(PENDING_TASK_TTL_MS))
end

-- A receipt records a message's outcome for `message_status`.
-- Settlements only update receipts while `watched` exists, so it must last as long as an arriving receipt.
local function extend_watched(shard, ttl_ms)
  local key = shard.prefix .. ":watched"
  local left_ms = math.max(0, redis.call("PTTL", key))
  if tonumber(ttl_ms) > left_ms then redis.call("SET", key, "1", "PX", ttl_ms) end
end

local WRITE_COMMANDS = { string = "SET", list = "RPUSH", hash = "HSET" }

-- Store a key, given its name without the prefix, its PTTL ("-1" if it never expires), its type and its contents.
function unpackers.key(shard, name, ttl_ms, key_type, ...)
  local key = shard.prefix .. ":" .. name
  -- The only lists are task records. A record that is already here may have a worker's entries, which the initial
  -- record from the task's publisher must not replace.
  if key_type == "list" and redis.call("EXISTS", key) == 1 then return end
  -- Changing a schedule's group can leave an outdated record on another shard. If it replaced the current
  -- record, the latest tick would be published again.
  if string.find(name, "^schedule:") and has_later_tick(key, { ... }) then return end

  redis.call("DEL", key)
  redis.call(WRITE_COMMANDS[key_type], key, ...)
  if ttl_ms ~= "-1" then redis.call("PEXPIRE", key, ttl_ms) end

  local task_id = string.match(name, "^task:(.*)$")
  if task_id and key_type == "hash" then list_if_linked(shard, task_id) end
  if string.find(name, "^receipt:") then extend_watched(shard, ttl_ms) end
end

-- Record that an outbox message has been stored. `name` is "relayed:<database>", and `row_state` is "deleted" or "".
function unpackers.relayed(shard, name, id, row_state)
  local key = shard.prefix .. ":" .. name
  redis.call("ZADD", key, "NX", format_int(-shard.now_ms), id) -- A negative score keeps the entry from expiring.
  if row_state == "deleted" then
    local deleted_ids = string.gmatch(id, ".+") -- An iterator over this one id.
    expire_relayed(shard, key, deleted_ids)
  end
end

-- Stop this shard, because the queue is stopped.
function unpackers.stopped(shard, _, record)
  redis.call("HSET", shard.prefix .. ":meta", "stopped", record)
  set_flag(shard, "stopped", true)
end

-- Pause the queue's paused topics on this shard too.
function unpackers.topics(shard, _, lines)
  add_topic_pauses(shard, lines)
end

local function unpack_row(shard, kind, ...)
  unpackers[kind](shard, ...)
end

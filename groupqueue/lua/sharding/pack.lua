-- pack: move the next portion of the migrating groups into a migration batch.
-- FLAGS allow-oom
-- KEYS[1] prefix        routing key of the shard
-- ARGV[1] delivered     integer  number of the last batch accepted by `unpack`, or 0
-- ARGV[2] offset        integer  groups to skip because they are still leased
-- ARGV[3] pause_leased  0 | 1    whether to block further claims of leased groups
-- ARGV[4] replicated    0 | 1    whether the shard has replicas, so that a handover needs an intent
-- Reply {groups remaining, leased groups on this page, batch number, target shard, {value, …}}
--   The values are the rows for `unpack`, and are empty if there is nothing to send yet. The first number is
--   -1 if the groups must be listed first.
-- Invariants: there is one batch at a time, and it is returned until it is delivered. Claims are blocked for
-- 100 groups at a time, and each group migrates once its lease ends. Publishers append here until the whole
-- group has arrived. They only wait while its last part is in transit, at most one second per batch.
--
-- A group takes these steps, each in a later batch than the step before; see also sharding/_migration.lua:
--   1. Its data is packed, in as many batches as it needs. With its last part, the group is closed to publishers.
--   2. Once that part is delivered and nothing has been added, the group is "drained". If the shard has replicas,
--      one batch only records the intent to hand the group over.
--   3. The group is handed over: this shard redirects its calls, and the target shard allows claims.
-- If the next call is late, the group reopens, and any new data returns it to step 1.
--@include open_shard
--@include format_int
--@include set_flag
--@include get_subgroups
--@include is_scheduled_due
--@lazy promote_before_publish
--@include mark_dead_letters
--@include pack_group
--@include get_primary_id
--@include read_durable
--@include get_last_token
--@include each_pair
local GROUPS_PER_BATCH = 100
local MAX_VALUES = 3000
local MAX_BYTES = 4194304
local CLOSED_MS = 1000
local NOT_LISTED = -1

local delivered_number = ARGV[1]
local offset = tonumber(ARGV[2])
local should_pause_leased = ARGV[3] == "1"
local has_replicas = ARGV[4] == "1"
local shard = open_shard(KEYS[1], { "prio", "holders", "paused", "fence", "dead", "scheduled", "scheduled:data",
  "leaving", "moving", "move", "parcel", "slow", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
if shard.move.is_listing then return { NOT_LISTED, 0, "0", "0", {} } end
local prefix = shard.prefix
local leaving_key = prefix .. ":leaving" -- Group → target shard, until the group is handed over.
-- The groups that can't be claimed. The value is MOVING_LEASED until a lease ends, MOVING_OPEN while publishers may
-- append, or the time until which the group is closed to publishers.
local moving_key = prefix .. ":moving"
local move_key = prefix .. ":move" -- The progress of resharding, including the batch's number and the intents.
local batch_key = prefix .. ":parcel" -- The batch's rows.
local primary_id = has_replicas and get_primary_id()

local stored_number, stored_target = unpack(redis.call("HMGET", move_key, "parcel", "target"))
local batch = {
  number = stored_number,
  target = stored_target,
  -- The other fields only describe a batch that this call fills.
  length = 0, -- The number of values.
  bytes = 0,
  ids = {}, -- The scheduled messages and tasks in transit; see check_id_route.
  leased = 0, -- The number of groups that were left out because they are leased.
}

-- Append a row, preceded by its length. It is written to Redis at once, so that an error later in the script doesn't
-- lose data that has been removed from its group.
function batch.add(...)
  local row_length = select("#", ...)
  batch.length = redis.call("RPUSH", batch_key, format_int(row_length), ...)
  for _, value in ipairs({ ... }) do batch.bytes = batch.bytes + #value end
end

function batch.has_room()
  return batch.length < MAX_VALUES and batch.bytes < MAX_BYTES
end

local function is_in_flight(group)
  for _, subgroup in ipairs(get_subgroups(shard, group, SLOT_IN_FLIGHT)) do
    if redis.call("EXISTS", prefix .. ":lock:" .. subgroup) == 1 then return true end
  end
  return redis.call("EXISTS", prefix .. ":lock:" .. group) == 1
end

-- Make publishers wait. Otherwise, a busy group would have new messages for every batch, and never be drained.
local function close_group(group)
  redis.call("HSET", moving_key, group, format_int(shard.now_ms + CLOSED_MS))
end

local function hand_over(group)
  batch.add("arrived", group)
  redis.call("HDEL", moving_key, group)
  redis.call("ZREM", leaving_key, group)
end

-- Delete the intent to hand a group over, and return whether there was one.
local function take_intent(group)
  return redis.call("HDEL", move_key, "drained " .. group) == 1
end

-- Pack as much of a group as fits. Return whether all of it did, and whether any data was packed.
local function pack_next_part(group)
  redis.call("HSET", moving_key, group, MOVING_OPEN) -- Block claims on this shard.
  batch.add("arriving", group, get_last_token(shard)) -- Block claims on the target shard.
  local length_before = batch.length
  local is_fully_packed = pack_group(shard, batch, group)
  return is_fully_packed, batch.length > length_before
end

-- Take an unleased group one step further: pack its data, record the intent to hand it over, or hand it over.
local function migrate_group(group)
  -- Once a group has been in a batch, its value in `moving` is a number: MOVING_OPEN or a time.
  local was_in_earlier_batch = tonumber(redis.call("HGET", moving_key, group) or "") ~= nil
  local is_fully_packed, had_data = pack_next_part(group)
  if not is_fully_packed then
    -- The batch is full. New data cancels an intent, but a mere lack of room doesn't.
    if had_data then take_intent(group) end
    return
  end

  local had_intent = take_intent(group)
  -- Every earlier batch has been delivered, so the target has all of a group that had nothing more to pack.
  local is_drained = was_in_earlier_batch and not had_data
  if not is_drained then
    close_group(group) -- This batch has the group's last part.
  elseif has_replicas and not had_intent then
    -- Record the intent first. If a failover loses the handover, the intent tells the new primary that publishers may
    -- already use the target shard; see may_have_left.
    redis.call("HSET", move_key, "drained " .. group, primary_id)
    close_group(group)
  else
    hand_over(group)
  end
end

-- Do the work that must precede packing. Return whether it is finished; if not, the next call continues it.
local function prepare_groups()
  -- Scheduled messages that are due must join their groups first, so that later messages don't overtake them.
  if is_scheduled_due(shard) then
    local has_more_due = promote_before_publish(shard)
    if has_more_due then return false end
  end
  -- Workers don't mark the dead letters that they add, so mark any that are new since the scan.
  local are_all_marked = mark_dead_letters(shard)
  return are_all_marked
end

local function start_batch(target)
  -- Derive the number from the clock, so that a new primary that missed the last batches doesn't reuse their numbers.
  local previous_number = tonumber(batch.number or "0")
  batch.number = format_int(math.max(shard.now_us, previous_number + 1))
  batch.target = format_int(tonumber(target))
  redis.call("HSET", move_key, "parcel", batch.number, "target", batch.target)
  set_flag(shard, "moving", true)
  if read_durable(shard) then
    -- Let the target detect that it has lost a batch; see unpackers.follows.
    local last_sent = redis.call("HGET", move_key, "sent " .. batch.target) or "0"
    batch.add("follows", last_sent, format_int(shard.number))
  end
end

-- Build a new batch from the next page of `leaving`. The batch stays empty if no group can migrate yet.
local function fill_batch()
  local last_rank = offset + GROUPS_PER_BATCH - 1
  local leaving = redis.call("ZRANGE", leaving_key, format_int(offset), format_int(last_rank), "WITHSCORES")
  if #leaving == 0 then return end
  local is_prepared = prepare_groups()
  if not is_prepared then return end

  -- A group's score is its target shard. A batch goes to a single shard, so the first group decides.
  local first_target = leaving[2]
  start_batch(first_target)
  local header_length = batch.length
  for group, target in each_pair(leaving) do
    if target ~= first_target or not batch.has_room() then break end
    if is_in_flight(group) then
      batch.leased = batch.leased + 1
      if should_pause_leased then redis.call("HSET", moving_key, group, MOVING_LEASED) end
    else
      migrate_group(group)
    end
  end
  if batch.length > header_length then
    redis.call("HSET", move_key, "sent " .. batch.target, batch.number)
  else
    redis.call("DEL", batch_key) -- All of the groups are leased, so there is nothing to send.
  end
  set_flag(shard, "moving", redis.call("HLEN", moving_key) > 0)
end

local has_undelivered_batch = shard.size.parcel > 0 and batch.number ~= delivered_number
if not has_undelivered_batch then
  redis.call("DEL", batch_key)
  fill_batch()
  redis.call("HSET", move_key, "ids", table.concat(batch.ids, " "))
end
local groups_left = redis.call("ZCARD", leaving_key)
-- This reads the whole batch, whose last rows can exceed MAX_VALUES.
local values = redis.call("LRANGE", batch_key, "0", format_int(2 * MAX_VALUES))
return { groups_left, batch.leased, batch.number or "0", batch.target or "0", values }

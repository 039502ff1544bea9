-- restore: store the kept messages that a shard has lost.
-- FLAGS
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] marker    string   id of the sequence of calls; see advance_marker in durable/_kept.lua
-- ARGV[2] step      integer  number of this call in the sequence
-- ARGV[3] database  string   database name
-- ARGV[4] arrival   fair | front
-- ARGV[5] rest      string   if the messages belong to one group that has further rows, "wait" to postpone the group
--                            or "run" not to; otherwise ""
-- ARGV[6] controls  string   the controls that affect these groups (see apply_controls in durable/_controls.lua), or ""
-- ARGV[7] count     integer  number of messages, 0..500, in the order in which they joined their groups
-- then per message:
--   group      string
--   options    "<position> <tier> <due ms or 0> <hold: 0 or 1> <width or 0> <dedup end or 0> <order or 0> <failed head's id> <digest>"
--   element    the stored message
--   dedup_key  string or ""
--   dead       the fields of a dead letter (see record_dead_letter in durable/_kept.lua), or ""
-- Reply {"ok", messages stored} | {"lost"} | {"later"} if due scheduled messages must be promoted first
-- Invariants: a message whose id the shard has isn't stored again. Until its last rows arrive, a group is listed in
-- `restoring`. Controls are restored before messages. A message with a failed head's id is marked for dead-lettering.
-- A kept row is the database's copy of an unfinished message. `kept:<database>` has the ids that the shard accepted.
-- A position is a number that orders a group's rows, and a width is a group's concurrency limit. Controls are the
-- queue's stop, pauses and rate limits. Only a redriven message has an order; see dead_letters/_redrives.lua.
--@include open_shard
--@include read
--@include format_int
--@include format_score
--@include get_tier
--@include stage_message
--@include append
--@include apply_hold
--@include encode_scheduled
--@include is_scheduled_due
--@lazy promote_before_publish
--@include increment_stat
--@include wake_worker
--@include advance_marker
--@include add_database
--@include format_kept
--@include count_replayed
--@lazy mark_for_migration
--@include apply_controls
--@include set_flag
--@lazy save_redriven
local FIRST_ROW_ARGUMENT = 8
local ARGUMENTS_PER_ROW = 5
-- A partly restored group is postponed, so that a coalescing handler sees a superseded message together with the one
-- that replaced it. `restoring` maps the group to the score that this script gave it, or to NOT_POSTPONED.
local POSTPONED_MS = 10000
local NOT_POSTPONED = "0"

local marker = ARGV[1]
local step = tonumber(ARGV[2])
local database = ARGV[3]
local arrival = ARGV[4]
local rest = ARGV[5]
local controls = ARGV[6]
local count = tonumber(ARGV[7])
local shard = open_shard(KEYS[1], { "prio", "paused", "meta", "wide", "dead", "scheduled", "scheduled:data",
  "scheduled:held", "scheduled:dedup", "kept:" .. database, "restoring:" .. database,
  "rates", "doomed", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local kept = prefix .. ":kept:" .. database
local restoring = prefix .. ":restoring:" .. database
local relayed = prefix .. ":relayed:" .. database
local has_layout = read("GET", prefix .. ":layout")

-- Return the message whose arguments start at ARGV[offset].
local function parse_row(offset)
  local group, options, element, dedup_key, dead = unpack(ARGV, offset, offset + ARGUMENTS_PER_ROW - 1)
  -- A digest's leading * only matters when publishing, and isn't stored.
  local position, tier, due, hold, width, dedup_end_ms, order, failed_head_id, digest =
    string.match(options, "^(%d+) (%d) (%d+) (%d) (%d+) (%d+) (%d+) (%x*) %*?(.*)$")
  local id = string.sub(element, 1, ID_LENGTH)
  local row = { id = id, group = group, element = element, position = tonumber(position), tier = tier,
    hold = hold == "1", dedup_end_ms = tonumber(dedup_end_ms), digest = digest }

  -- The other fields are nil unless they apply.
  if tonumber(due) > shard.now_ms then row.due = due end
  if width ~= "0" then row.width = width end
  if order ~= "0" then row.order = tonumber(order) end
  if dead ~= "" then row.dead = dead end
  if failed_head_id ~= "" then row.failed_head_id = failed_head_id end
  if dedup_key ~= "" then row.dedup_key = dedup_key end
  if row.dedup_key and has_layout then
    -- In a sharded queue, a dedup key ends with its group. An ungrouped message's group, which is its id, is omitted.
    local scope = group == id and "" or group
    row.dedup_key = dedup_key .. "\255" .. scope
  end
  return row
end

-- Return the rows whose messages must be stored, and whether any other row's id is only in `relayed`. Such a message
-- isn't lost: either it has just finished, or a sender without DURABLE has stored it.
local function find_lost_rows(rows)
  local lost = {}
  local has_untracked_ids = false
  local is_seen = {} -- If a publisher has retried its insert, two rows can have the same id.
  for _, row in ipairs(rows) do
    read("LLEN", prefix .. ":q:" .. row.group) -- Check the key's type.
    if not is_seen[row.id] and redis.call("HEXISTS", kept, row.id) == 0 then
      if read("ZSCORE", relayed, row.id) then
        has_untracked_ids = true
      else
        lost[#lost + 1] = row
      end
    end
    is_seen[row.id] = true
  end
  return lost, has_untracked_ids
end

-- Mark a group's messages for dead-lettering, up to and including `row`. `staged_elements` is the element, or the
-- list of elements, that is about to be appended to the group.
local function restore_cascade(row, staged_elements)
  local staged_count = type(staged_elements) == "table" and #staged_elements or 1
  local cascade_count = redis.call("LLEN", prefix .. ":q:" .. row.group) + staged_count
  redis.call("HSET", prefix .. ":doomed", row.group, format_int(cascade_count) .. " " .. row.failed_head_id)
  set_flag(shard, "doomed", true)
end

-- Append the messages that belong in their groups, rather than among the dead letters or the scheduled messages.
local function restore_queued(lost)
  local staged = { numbers = {}, groups = {}, tiers = "", elements = {}, holds = {}, widths = {} }
  for _, row in ipairs(lost) do
    local joins_later = row.due and not row.hold -- A holding message waits inside its group.
    if not row.dead and not joins_later then
      local is_first_of_group = not staged.numbers[row.group]
      local index = stage_message(staged, row.group, row.tier, row.element)
      if is_first_of_group and row.due then staged.holds[index] = tonumber(row.due) end
      if row.width then staged.widths[index] = row.width end
      if row.failed_head_id then restore_cascade(row, staged.elements[index]) end
    end
  end
  append(shard, staged, arrival)
end

-- `row.dead` has "<name> <length> <value>" for each of the dead letter's other fields.
local function restore_dead_letter(row)
  local fields = { "group", row.group, "tier", row.tier, "element", row.element }
  local offset = 1
  while offset <= #row.dead do
    local name, length, start = string.match(row.dead, "^(%S+) (%d+) ()", offset)
    if not name then break end
    offset = start + tonumber(length)
    fields[#fields + 1] = name
    fields[#fields + 1] = string.sub(row.dead, start, offset - 1)
  end
  redis.call("XADD", prefix .. ":dead", "*", unpack(fields))
end

-- Schedule a message that isn't due yet. The element of a holding message is already in its group.
local function restore_schedule(row)
  redis.call("ZADD", prefix .. ":scheduled", row.due, row.id)
  if row.hold then
    redis.call("HSET", prefix .. ":scheduled:held", row.id, row.group)
    shard.size.holding = shard.size.holding + 1 -- apply_hold ignores holds while this is 0.
  else
    redis.call("HSET", prefix .. ":scheduled:data", row.id,
      encode_scheduled(row.group, row.tier, row.width, row.element))
    if shard.move then mark_for_migration(shard, row.group, "scheduled " .. row.id, row.due) end
  end
  if row.dedup_key then redis.call("HSET", prefix .. ":scheduled:dedup", row.id, row.dedup_key) end
end

-- Restore the rest of a deduplication window, unless another message has taken the key since the loss.
local function restore_dedup_key(row)
  redis.call("SET", prefix .. ":dedup:" .. row.dedup_key, row.id .. row.digest, "NX", "PX",
    format_int(row.dedup_end_ms - shard.now_ms))
  if shard.move then mark_for_migration(shard, row.group, "copy dedup:" .. row.dedup_key) end
end

local function restore_messages(lost)
  restore_queued(lost)
  for _, row in ipairs(lost) do
    if row.dead then
      restore_dead_letter(row)
    elseif row.due then
      restore_schedule(row)
    end
    if row.order and not row.dead then
      local redrives = 1 -- The row doesn't have the number.
      save_redriven(shard, row.id, redrives, math.floor(row.order / 1000), row.order)
    end
    if row.dedup_key and row.dedup_end_ms > shard.now_ms then restore_dedup_key(row) end
  end
end

-- Record the ids of all rows. This also corrects the positions of the messages that the shard already had.
local function record_positions(rows)
  if #rows == 0 then return end
  add_database(shard, database)
  for _, row in ipairs(rows) do
    redis.call("HSET", kept, row.id, format_kept(row.id, row.position, row.group))
    -- During resharding, the id must move with its group. "+inf" moves it after the group's messages.
    if shard.move then mark_for_migration(shard, row.group, "kept " .. row.id, "+inf") end
  end
end

-- Return a group's ready set, its score there or nil, and whether an earlier call of this script gave it that score.
local function read_postponement(group)
  local ready = prefix .. ":ready:" .. get_tier(shard, group)
  local score = tonumber(redis.call("ZSCORE", ready, group) or "")
  local postponed_score = tonumber(redis.call("HGET", restoring, group) or "")
  local is_postponed = score ~= nil and score == postponed_score
  return ready, score, is_postponed
end

-- List a group in `restoring`, and keep workers from claiming it. A leased, parked or paused group keeps its score.
local function postpone_until_restored(group)
  local ready, score, is_postponed = read_postponement(group)
  local is_due = score ~= nil and score <= shard.now
  local until_ms = NOT_POSTPONED
  if (is_due or is_postponed) and redis.call("EXISTS", prefix .. ":lock:" .. group) == 0 then
    until_ms = format_int(shard.now_ms + POSTPONED_MS)
    redis.call("ZADD", ready, until_ms, group)
  end
  redis.call("HSET", restoring, group, until_ms)
end

-- Remove a group from `restoring`, and make it due again if this script has postponed it.
local function end_postponement(group)
  local ready, _, is_postponed = read_postponement(group)
  -- If the group's first message holds it until later, apply_hold returns that time instead.
  if is_postponed then redis.call("ZADD", ready, apply_hold(shard, group, format_score(shard.now)), group) end
  redis.call("HDEL", restoring, group)
end

local function was_postponed(group)
  local until_ms = redis.call("HGET", restoring, group)
  return until_ms and until_ms ~= NOT_POSTPONED
end

-- Record whether a group has more rows to come, and whether it waits for them.
local function update_restoring(group, has_lost_rows)
  local is_complete = rest == ""
  if is_complete then
    if shard.size["restoring:" .. database] > 0 then end_postponement(group) end
    return
  end
  -- Until a page finds a lost message, the group may well be intact, so it isn't held up.
  local must_wait = rest == "wait" and (has_lost_rows or was_postponed(group))
  if must_wait then
    postpone_until_restored(group)
  else
    -- Workers may claim the group, but it stays listed so that senders don't append to it.
    end_postponement(group)
    redis.call("HSET", restoring, group, NOT_POSTPONED)
  end
end

local rows = {}
local groups = {}
for number = 1, count do
  local row = parse_row(FIRST_ROW_ARGUMENT + (number - 1) * ARGUMENTS_PER_ROW)
  rows[number] = row
  groups[row.group] = true
end
local lost, has_untracked_ids = find_lost_rows(rows)
local has_lost_rows = #lost > 0
-- Record this step. If the previous step is missing, the shard has lost writes during the sequence of calls.
if not advance_marker(shard, marker, step) then return { "lost" } end
if has_lost_rows then
  -- Without its controls, a group that was paused could run as soon as its messages are back.
  apply_controls(shard, controls)
  -- Move the scheduled messages that are due to their groups first. If some remain, the caller sends the rows again.
  if is_scheduled_due(shard) then
    local has_due_backlog = promote_before_publish(shard)
    if has_due_backlog then return { "later" } end
  end
end

restore_messages(lost)
record_positions(rows)
for group in pairs(groups) do update_restoring(group, has_lost_rows) end
-- An untracked message may have finished already, and would then never be journalled. Deleting this field makes
-- the relay "sweep": it scans the shard, and deletes the rows of the messages that are gone.
if has_untracked_ids then redis.call("HDEL", prefix .. ":meta", "swept " .. database) end
if has_lost_rows then
  local recent_count = count_replayed(shard) + #lost
  redis.call("HSET", prefix .. ":meta", "replayed", format_int(recent_count) .. " " .. format_int(shard.now_ms))
  increment_stat(shard, "restored", #lost)
end
if rest ~= "wait" then wake_worker(shard) end
return { "ok", #lost }

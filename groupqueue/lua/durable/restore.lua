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
--   options    "<position> <tier> <due ms or 0> <hold: 0 or 1> <width or 0> <dedup end or 0> <failed head's id> <digest>"
--   element    the stored message
--   dedup_key  string or ""
--   dead       the fields of a dead letter (see record_dead_letter in durable/_kept.lua), or ""
-- Reply {"ok", messages stored} | {"lost"} | {"later"} if due scheduled messages must be promoted first
-- Invariants: a message whose id the shard has isn't stored again. Until its last rows arrive, a group is listed in
-- `restoring`. Controls are restored before messages. A message with a failed head's id is marked for dead-lettering.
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
local POSTPONED_MS = 10000

local marker, step, database = ARGV[1], tonumber(ARGV[2]), ARGV[3]
local arrival, rest, controls, count = ARGV[4], ARGV[5], ARGV[6], tonumber(ARGV[7])
local shard = open_shard(KEYS[1], { "prio", "paused", "meta", "wide", "dead", "scheduled", "scheduled:data",
  "scheduled:held", "scheduled:dedup", "kept:" .. database, "restoring:" .. database,
  "rates", "doomed", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local kept, restoring = prefix .. ":kept:" .. database, prefix .. ":restoring:" .. database
local relayed, has_layout = prefix .. ":relayed:" .. database, read("GET", prefix .. ":layout")

local function parse_row(offset)
  local group, options, element, dedup_key, dead = unpack(ARGV, offset, offset + 4)
  local position, tier, due, hold, width, window_end, doomed_by, digest =
    string.match(options, "^(%d+) (%d) (%d+) (%d) (%d+) (%d+) (%x*) %*?(.*)$")
  local id = string.sub(element, 1, ID_LENGTH)
  if has_layout and dedup_key ~= "" then dedup_key = dedup_key .. "\255" .. (group == id and "" or group) end
  return { id = id, group = group, element = element, dead = dead, position = tonumber(position), tier = tier,
    due = tonumber(due) > shard.now_ms and due, hold = hold == "1", width = width ~= "0" and width or nil,
    dedup_key = dedup_key, window_end = tonumber(window_end), doomed_by = doomed_by, digest = digest }
end

local function restore_dead_letter(row)
  local fields, offset = { "group", row.group, "tier", row.tier, "element", row.element }, 1
  while offset <= #row.dead do
    local name, length, start = string.match(row.dead, "^(%S+) (%d+) ()", offset)
    if not name then break end
    offset = start + tonumber(length)
    fields[#fields + 1], fields[#fields + 2] = name, string.sub(row.dead, start, offset - 1)
  end
  redis.call("XADD", prefix .. ":dead", "*", unpack(fields))
end

local function restore_schedule(row)
  redis.call("ZADD", prefix .. ":scheduled", row.due, row.id)
  if row.hold then
    redis.call("HSET", prefix .. ":scheduled:held", row.id, row.group)
    shard.size.holding = shard.size.holding + 1
  else
    redis.call("HSET", prefix .. ":scheduled:data", row.id,
      encode_scheduled(row.group, row.tier, row.width, row.element))
    if shard.move then mark_for_migration(shard, row.group, "scheduled " .. row.id, row.due) end
  end
  if row.dedup_key ~= "" then redis.call("HSET", prefix .. ":scheduled:dedup", row.id, row.dedup_key) end
end

local function restore_dedup_key(row)
  redis.call("SET", prefix .. ":dedup:" .. row.dedup_key, row.id .. row.digest, "NX", "PX",
    format_int(row.window_end - shard.now_ms))
  if shard.move then mark_for_migration(shard, row.group, "copy dedup:" .. row.dedup_key) end
end

-- Postpone a due group, or end its postponement. `restoring` holds the score that this script gave the group.
local function place_group(group, is_postponed)
  local ready = prefix .. ":ready:" .. get_tier(shard, group)
  local score, given = tonumber(redis.call("ZSCORE", ready, group) or ""), redis.call("HGET", restoring, group)
  local is_own = score and score == tonumber(given or "")
  if not is_postponed then
    if is_own then redis.call("ZADD", ready, apply_hold(shard, group, format_score(shard.now)), group) end
    return redis.call("HDEL", restoring, group)
  end
  local until_ms = "0"
  if score and (is_own or score <= shard.now) and redis.call("EXISTS", prefix .. ":lock:" .. group) == 0 then
    until_ms = format_int(shard.now_ms + POSTPONED_MS)
    redis.call("ZADD", ready, until_ms, group)
  end
  redis.call("HSET", restoring, group, until_ms)
end

local rows, groups, lost, is_known, has_adopted = {}, {}, {}, {}, false
for number = 1, count do
  local row = parse_row(3 + number * 5)
  rows[number], groups[row.group] = row, true
  read("LLEN", prefix .. ":q:" .. row.group)
  if not is_known[row.id] and redis.call("HEXISTS", kept, row.id) == 0 then
    -- An id that is only in `relayed` has just been forgotten, or was stored by a sender without DURABLE.
    if read("ZSCORE", relayed, row.id) then has_adopted = true else lost[#lost + 1] = row end
  end
  is_known[row.id] = true
end
if not advance_marker(shard, marker, step) then return { "lost" } end
if lost[1] then apply_controls(shard, controls) end
if lost[1] and is_scheduled_due(shard) and promote_before_publish(shard) then return { "later" } end

local staged = { numbers = {}, groups = {}, tiers = "", elements = {}, holds = {}, widths = {} }
for _, row in ipairs(lost) do
  if row.dead == "" and (row.hold or not row.due) then
    local is_first = not staged.numbers[row.group]
    local index = stage_message(staged, row.group, row.tier, row.element)
    if is_first then staged.holds[index] = row.due and tonumber(row.due) or nil end
    staged.widths[index] = row.width or staged.widths[index]
    if row.doomed_by ~= "" then
      local added = type(staged.elements[index]) == "table" and #staged.elements[index] or 1
      local depth = redis.call("LLEN", prefix .. ":q:" .. row.group) + added
      redis.call("HSET", prefix .. ":doomed", row.group, format_int(depth) .. " " .. row.doomed_by)
      set_flag(shard, "doomed", true)
    end
  end
end
append(shard, staged, arrival)
for _, row in ipairs(lost) do
  if row.dead ~= "" then
    restore_dead_letter(row)
  elseif row.due then
    restore_schedule(row)
  end
  if row.dedup_key ~= "" and row.window_end > shard.now_ms then restore_dedup_key(row) end
end
if rows[1] then add_database(shard, database) end
for _, row in ipairs(rows) do
  redis.call("HSET", kept, row.id, format_kept(row.id, row.position, row.group))
  if shard.move then mark_for_migration(shard, row.group, "kept " .. row.id, "+inf") end
end
for group in pairs(groups) do
  if rest == "" then
    if shard.size["restoring:" .. database] > 0 then place_group(group, false) end
  elseif rest == "wait" and (lost[1] or (redis.call("HGET", restoring, group) or "0") ~= "0") then
    place_group(group, true)
  else
    place_group(group, false)
    redis.call("HSET", restoring, group, "0")
  end
end
if has_adopted then redis.call("HDEL", prefix .. ":meta", "swept " .. database) end
if lost[1] then
  redis.call("HSET", prefix .. ":meta", "replayed",
    format_int(count_replayed(shard) + #lost) .. " " .. format_int(shard.now_ms))
  increment_stat(shard, "restored", #lost)
end
if rest ~= "wait" then wake_worker(shard) end
return { "ok", #lost }

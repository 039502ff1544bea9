-- Repair the inconsistencies found by the integrity checks.
--
-- _checks.lua finds the faults, and read_group_state in _state.lua describes a group's `state`. A subgroup holds one
-- started message of a concurrent group, and `places:<group>` maps each subgroup to its slot state; see
-- common/_concurrency.lua.

--@define repair_group
-- Repair a group, given the result of read_group_state and `has_fault`, the set of its fault codes. Most faults need no
-- code of their own, because the group's tier and score are always written again.
-- Invariants: the messages, their order, an existing lease and a valid due time are preserved.
--@include format_int
--@include format_score
--@include has_flag
--@include is_timestamp
--@include is_valid_due_time
--@include reduce_or_clear_cascade
--@include get_tier
--@include get_expected_slot
--@include clear_group_state
--@include place_groups
--@include set_flag
--@include format_repaired_record
local MIN_REPAIRED_LEASE_MS = 60000 -- Long enough for a live worker to renew the lease.
local MAX_REPAIRED_LEASE_MS = 604800000 -- One week.

-- Give a leased group's lock a new expiry if it has none or an excessive one. Return the lease's deadline as a string.
local function repair_deadline(shard, state, has_fault)
  local never_expires = has_fault["lock-without-expiry"]
  if not never_expires and not has_fault["lock-too-long"] then return format_int(shard.now_ms + state.left_ms) end
  local ttl_ms = MIN_REPAIRED_LEASE_MS
  -- If the lock has only lost its expiry, a plausible score is still the original deadline.
  if never_expires and is_timestamp(state.due, shard.now_ms + MAX_REPAIRED_LEASE_MS) then
    ttl_ms = math.max(ttl_ms, math.floor(tonumber(state.due)) - shard.now_ms)
  end
  redis.call("PEXPIRE", shard.prefix .. ":lock:" .. state.group, format_int(ttl_ms))
  return format_int(shard.now_ms + ttl_ms)
end

-- Reset a missing or invalid width to 1.
local function reset_width(shard, parent)
  redis.call("HSET", shard.prefix .. ":wide", parent, "1")
  if not has_flag(shard, "wide") then set_flag(shard, "wide", true) end
end

-- Store a subgroup's slot state, and make sure that its parent has the width and tier of a concurrent group.
local function repair_slot(shard, state, tier)
  redis.call("ZADD", shard.prefix .. ":places:" .. state.parent, get_expected_slot(shard, state), state.group)
  if redis.call("HEXISTS", shard.prefix .. ":wide", state.parent) == 0 then
    reset_width(shard, state.parent)
  end
  redis.call("HSETNX", shard.prefix .. ":prio", state.parent, tier)
end

-- Repair or delete malformed pause, halt, rate and dead-lettering records. Keep `state.paused` up to date.
local function repair_controls(shard, state, has_fault)
  local prefix = shard.prefix
  local group = state.group
  if has_fault["bad-pause"] then
    -- Subgroups can only be halted. A pause would outlive the subgroup, and `resume` could not reach it.
    local kind = "paused"
    if state.is_halted or state.parent then kind = "halted" end
    state.paused = kind .. " " .. format_repaired_record(shard, state.paused)
    redis.call("HSET", prefix .. ":paused", group, state.paused)
  end
  if has_fault["bad-rate"] then
    redis.call("HDEL", prefix .. ":rates", group)
    set_flag(shard, "rates", redis.call("HLEN", prefix .. ":rates") > 0)
  end
  if has_fault["bad-doom"] then
    -- The record is "<count> <id of the failed head>": the first `count` messages await dead-lettering.
    local head_id = string.match(state.cascade, "^[1-9]%d* (.*)$")
    if head_id then -- The record is well-formed, but counts more messages than the group has.
      redis.call("HSET", prefix .. ":doomed", group, format_int(state.depth) .. " " .. head_id)
    else
      reduce_or_clear_cascade(shard, group) -- Without a count, this deletes the record.
    end
  end
end

-- Return the tier that a group should have, from the best evidence that is left.
local function choose_tier(shard, state)
  if state.tier then return state.tier end
  local highest_entry = state.ready_entries[1]
  if highest_entry then return highest_entry.tier end
  if state.subgroup_count > 0 then -- A concurrent group has the same tier as its subgroups.
    local subgroup = redis.call("ZRANGE", shard.prefix .. ":places:" .. state.group, "0", "0")[1]
    return get_tier(shard, subgroup)
  end
  return "0"
end

-- Return when an unleased group should be due. Keep a valid score, preferably from the ready set of its tier.
local function choose_due_time(shard, state, tier)
  local now = format_score(shard.now)
  -- place_groups clears SLOT_WAITING, so the subgroup must be due in order to request a slot again.
  if state.slot == SLOT_WAITING then return now end
  local fallback
  for _, entry in ipairs(state.ready_entries) do
    if is_valid_due_time(shard, state, entry.due) then
      if entry.tier == tier then return entry.due end
      fallback = fallback or entry.due
    end
  end
  return fallback or now
end

-- Give a group that has messages the right score in its tier's ready set.
local function repair_score(shard, state, has_fault, tier)
  if state.is_leased then
    local deadline = repair_deadline(shard, state, has_fault)
    redis.call("ZADD", shard.prefix .. ":ready:" .. tier, state.paused and "+inf" or deadline, state.group)
    return
  end
  local due
  if has_fault["bad-token"] or has_fault["lock-gone"] then
    -- The lease has ended, so the group need not wait for its deadline.
    redis.call("HDEL", shard.prefix .. ":holders", state.group)
    due = format_score(shard.now)
  else
    due = choose_due_time(shard, state, tier)
  end
  local placement = { state.group, tier, due, state.depth }
  place_groups(shard, { placement }) -- A pause or a holding head takes precedence over `due`.
end

local function repair_group(shard, state, has_fault)
  local prefix = shard.prefix
  local group = state.group
  local tier = choose_tier(shard, state)
  for _, entry in ipairs(state.ready_entries) do
    if entry.tier ~= tier then redis.call("ZREM", prefix .. ":ready:" .. entry.tier, group) end
  end
  if has_fault["bad-token"] then -- The worker can no longer settle this lease.
    redis.call("DEL", prefix .. ":lock:" .. group, prefix .. ":batch:" .. group)
    state.is_leased = false
  end
  repair_controls(shard, state, has_fault)
  if has_fault["bad-width"] then reset_width(shard, group) end
  if has_fault["no-place"] then repair_slot(shard, state, tier) end

  if state.depth == 0 then
    clear_group_state(shard, group, tier)
    -- A concurrent group keeps its tier while it has subgroups.
    if state.subgroup_count > 0 then redis.call("HSET", prefix .. ":prio", group, tier) end
    return
  end
  redis.call("HSET", prefix .. ":prio", group, tier)
  if has_fault["bad-counters"] then
    redis.call("HDEL", prefix .. ":attempts", group)
    redis.call("HDEL", prefix .. ":failures", group)
    redis.pcall("HDEL", prefix .. ":outages", group)
  end
  repair_score(shard, state, has_fault, tier)
end

--@define format_repaired_record
-- Return the "<ms> <reason>" that replaces a malformed pause, halt or stop record. The old text becomes the reason.
--@include format_int
local MAX_REPAIRED_REASON = 200

local function format_repaired_record(shard, malformed)
  local reason = string.sub(malformed, 1, MAX_REPAIRED_REASON)
  reason = string.gsub(reason, "%c", " ") -- A reason is a single line.
  return format_int(shard.now_ms) .. " " .. reason
end

--@define repair_message
-- Repair one fault of a scheduled message, given the state from check_message. Return whether it succeeded.
-- Invariants: the only copy of a message is never deleted.
--@include format_int
--@include delete_scheduled
--@include split_scheduled_data

-- Move corrupt data that no script would read again to the dead letters, where operators can see it. Return
-- whether the stream accepted it.
local function dead_letter_corrupt_data(shard, state)
  local message = split_scheduled_data(state.data) or { tier = "", group = "", element = state.data }
  local entry_id = redis.pcall("XADD", shard.prefix .. ":dead", "*",
    "group", message.group,
    "tier", message.tier,
    "element", message.element,
    "reason", "data-alone",
    "error", "scheduled message " .. state.id .. " had corrupt data and no due time",
    "deliveries", "0",
    "failures", "0")
  return type(entry_id) == "string"
end

-- A message is recorded both as ordinarily scheduled and as holding. It really is holding if its group contains it.
local function repair_scheduled_twice(shard, state)
  local prefix = shard.prefix
  if state.presence == "unknown" then return false end -- The group is too long to search.
  if state.presence == "present" then
    redis.call("HDEL", prefix .. ":scheduled:data", state.id)
  else
    redis.call("HDEL", prefix .. ":scheduled:held", state.id)
  end
  redis.call("ZADD", prefix .. ":scheduled", "NX", format_int(shard.now_ms), state.id) -- It may lack a due time too.
  return true
end

local function repair_message(shard, state, code)
  if code == "bad-schedule" then return false end -- The malformed data is the only copy.
  if code == "scheduled-twice" then return repair_scheduled_twice(shard, state) end
  if code == "never-due" or code == "bad-moment" then -- The due time is missing or invalid.
    redis.call("ZADD", shard.prefix .. ":scheduled", format_int(shard.now_ms), state.id)
    return true
  end
  if code == "data-alone" then -- The data is malformed and has no due time.
    local is_saved = dead_letter_corrupt_data(shard, state)
    if not is_saved then return false end
  end
  -- What remains are scheduling records that no message needs.
  delete_scheduled(shard, { state.id })
  return true
end

--@define repair_queue
-- Repair one queue-level fault, given the state from check_queue. Return whether it succeeded.
-- Invariants: a stopped queue stays stopped until an operator starts it.
--@include format_int
--@include has_flag
--@include set_flag
--@include format_repaired_record

-- Replace a malformed list of flags with the flags that has_flag finds in it.
local function rewrite_flags(shard, known_flags)
  local enabled = {}
  for _, flag in ipairs(known_flags) do
    if has_flag(shard, flag) then table.insert(enabled, flag) end
  end
  shard.flags = ""
  redis.call("HDEL", shard.prefix .. ":paused", "") -- This field holds the flags.
  for _, flag in ipairs(enabled) do set_flag(shard, flag, true) end
end

-- The fault's detail is either the name of a flag that is wrong or, in quotes, a malformed list of flags.
local function repair_flag(shard, state, detail)
  if string.find(detail, "^'") then
    rewrite_flags(shard, state.known_flags)
  elseif detail == "stopped" and has_flag(shard, "stopped") then
    -- Clearing the flag would start the queue, so add the missing record instead.
    redis.call("HSET", shard.prefix .. ":meta", "stopped", format_int(shard.now_ms) .. " reason unknown")
  else
    set_flag(shard, detail, not has_flag(shard, detail))
  end
end

-- Correct a tier's count in `backlog`, or delete a field that isn't a tier. Return whether the field was repaired.
local function repair_backlog(shard, state, field)
  local is_tier = string.find(field, "^[0-4]$")
  if not is_tier then
    redis.call("HDEL", shard.prefix .. ":backlog", field)
    return true
  end
  if not state.message_counts then return false end -- The caller must count the messages; see repairers.backlog.
  redis.call("HSET", shard.prefix .. ":backlog", field, format_int(state.message_counts[field]))
  return true
end

local function repair_queue(shard, state, fault)
  local prefix = shard.prefix
  local code = fault.code
  if code == "wrong-flag" then
    repair_flag(shard, state, fault.detail)
  elseif code == "bad-pause" then -- For the queue, this is a malformed stop record.
    redis.call("HSET", prefix .. ":meta", "stopped", format_repaired_record(shard, state.stop_record))
  elseif code == "bad-rate" then
    redis.call("HDEL", prefix .. ":rates", WHOLE_QUEUE)
    set_flag(shard, "rates", redis.call("HLEN", prefix .. ":rates") > 0)
  elseif code == "bad-fence" then -- The last fencing token is invalid.
    redis.call("DEL", prefix .. ":fence") -- Tokens continue from the clock.
  elseif code == "bad-counter" then
    for _, counter in ipairs(state.invalid_counters) do redis.call("HDEL", prefix .. ":stats", counter.name) end
  elseif code == "wrong-backlog" then
    return repair_backlog(shard, state, fault.field)
  else
    return false
  end
  return true
end

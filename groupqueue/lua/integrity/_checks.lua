-- Find inconsistencies in a shard's data.
--
-- Each inconsistency is a "fault". core/operations/integrity.py describes the fault codes and their details, and says
-- which faults are repairable.
--
-- A group's `state` has its entries in the shard's keys; see read_group_state in _state.lua. The less obvious are:
--   due          its ready-set score, as a string
--   tier         `stored_tier`, if that is valid
--   left_ms      the PTTL of its lock
--   holder       the worker that last claimed it, unless that lease was settled
--   holds_until  when its head is due, if that is a holding message: one that was published with `hold`
--   cascade      "<count> <id of the failed head>" while its first `count` messages await dead-lettering
--   width        for a concurrent group, how many messages may be in flight, each in a subgroup
--   slot         for a subgroup, its slot state: its score in `places:<parent>`

-- Corrupt values are truncated to this length in a fault's detail.
--@const MAX_FAULT_DETAIL 50

--@define new_fault
-- `subject` names what the fault is reported for, if that differs from the name that was checked.
local function new_fault(code, detail, subject)
  return { code = code, detail = detail or "", subject = subject }
end

--@define find_faults
-- Check a group, a member of `places:<group>`, a scheduled message, a worker or the queue. Return a list of faults
-- (see new_fault), and the state that is needed to repair them.
--@include read_group_state
--@include check_group
--@include check_slot
--@include check_message
--@include check_worker
--@include check_flags
--@include check_queue
local function find_faults(shard, kind, name)
  local parent = string.match(kind, "^places:(.*)$")
  if parent then return check_slot(shard, parent, name) end
  if kind == "message" then return check_message(shard, name) end
  if kind == "worker" then return check_worker(shard, name) end
  if kind == "flags" then return check_flags(shard) end
  if kind == "queue" then return check_queue(shard) end
  local state = read_group_state(shard, name)
  if not state then return {} end -- `survey` reports the key that has the wrong type.
  return check_group(shard, state), state
end

--@define check_group
-- Return a group's faults, given the result of read_group_state. Each check below reports its faults by calling
-- add_fault(code, detail).
--@include format_int
--@include is_valid_due_time
--@include is_token
--@include check_group_controls
--@include get_expected_slot
--@include new_fault
local TOLERANCE_MS = 1000 -- Smaller time differences are ignored.
local MAX_IN_FLIGHT = 1000 -- The largest width that a call accepts.
local MAX_LEASE_MS = 1000000000000 -- The longest lease that a call accepts.
local MAX_COUNTER_LENGTH = 35 -- Long enough for two numbers.

-- An empty group should leave only operator settings behind.
local function check_leftovers(state, add_fault)
  local names = {}
  local function add_if_set(name, value)
    if value then table.insert(names, name) end
  end
  -- A concurrent group keeps its tier and width while it has subgroups.
  local is_drained = state.subgroup_count == 0
  for _, entry in ipairs(state.ready_entries) do table.insert(names, "ready:" .. entry.tier) end
  add_if_set("prio", is_drained and state.stored_tier)
  add_if_set("attempts", state.attempts)
  add_if_set("failures", state.failures)
  add_if_set("outages", state.outages)
  add_if_set("errors", state.errors)
  add_if_set("unhandled", state.unhandled)
  add_if_set("details", state.details)
  add_if_set("holders", state.holder)
  add_if_set("doomed", state.cascade)
  add_if_set("places", state.slot)
  add_if_set("wide", is_drained and state.width)
  add_if_set("paused", state.is_halted) -- A pause is an operator's setting, but a halt belongs to a message.
  if #names > 0 then add_fault("left-over", table.concat(names, ", ")) end
end

-- A group with subgroups needs a width, and any width must be in range.
local function check_width(state, add_fault)
  if not state.width then
    if state.subgroup_count > 0 then add_fault("bad-width", "none") end
    return
  end
  local is_valid = string.find(state.width, "^[1-9]%d*$") and tonumber(state.width) <= MAX_IN_FLIGHT
  if not is_valid then add_fault("bad-width", string.sub(state.width, 1, MAX_FAULT_DETAIL)) end
end

local function check_empty_group(state, add_fault)
  if state.subgroup_count > 0 and not state.tier then add_fault("no-tier", state.stored_tier or "none") end
  check_width(state, add_fault)
  if state.is_leased then add_fault("lock-without-messages") end
  check_leftovers(state, add_fault)
end

-- A group with messages must be in exactly one ready set, which belongs to its tier.
local function check_tier(state, add_fault)
  local ready_tiers = {}
  for index, entry in ipairs(state.ready_entries) do ready_tiers[index] = entry.tier end
  if #ready_tiers == 0 then add_fault("not-ready") end
  if #ready_tiers > 1 then add_fault("several-tiers", table.concat(ready_tiers, ", ")) end
  if not state.tier then
    add_fault("no-tier", state.stored_tier or "none")
  elseif #ready_tiers == 1 and ready_tiers[1] ~= state.tier then
    add_fault("wrong-tier", state.tier .. ", " .. ready_tiers[1])
  end
end

local function check_lock(shard, state, add_fault)
  if not is_token(shard, state.token) then add_fault("bad-token", string.sub(state.token, 1, MAX_FAULT_DETAIL)) end
  if state.left_ms == PTTL_NEVER_EXPIRES then add_fault("lock-without-expiry") end
  if state.left_ms > MAX_LEASE_MS then add_fault("lock-too-long", format_int(state.left_ms)) end
end

-- A leased group's score must be the time at which its lock expires.
local function check_deadline(shard, state, add_fault)
  if state.paused then return end -- The score should be infinite instead.
  if state.left_ms <= TOLERANCE_MS then return end -- The lock is about to expire, or never expires.
  local difference_ms = tonumber(state.due) - shard.now_ms - state.left_ms
  if math.abs(difference_ms) > TOLERANCE_MS then add_fault("not-the-deadline", format_int(difference_ms)) end
end

-- Return whether the lock of an unleased group disappeared before its deadline.
local function is_lock_gone(shard, state)
  if not state.holder then return false end -- The last lease was settled.
  -- An expired lease leaves a score in the past, unless a rate limit or a holding head has postponed the group.
  if state.is_rate_limited or state.holds_until then return false end
  local due_ms = tonumber(state.due)
  -- A refund for another subgroup can delete the rate's state. A deadline is a whole millisecond, unlike a rate's time.
  if state.parent and due_ms % 1 ~= 0 then return false end
  return due_ms > shard.now_ms + TOLERANCE_MS
end

-- Return whether a group can be claimed before its holding head is due.
local function is_due_too_early(state)
  if not state.holds_until or state.is_leased then return false end
  if state.cascade then return false end -- Holds are ignored while a group is being dead-lettered.
  return tonumber(state.due) < state.holds_until
end

-- Check the ready-set score, which must be infinite if and only if the group is paused or halted.
local function check_score(shard, state, add_fault)
  if state.due == "inf" then
    if not state.paused then add_fault("held-without-pause") end
    return
  end
  if state.is_leased then
    check_deadline(shard, state, add_fault)
  elseif is_lock_gone(shard, state) then
    add_fault("lock-gone", state.holder)
  end
  if state.paused then
    add_fault("paused-but-due")
  elseif not state.is_leased and not is_valid_due_time(shard, state, state.due) then
    add_fault("bad-moment", state.due)
  end
  if is_due_too_early(state) then add_fault("too-early", format_int(state.holds_until)) end
end

local function is_valid_counter(text, pattern)
  if not text then return true end -- A missing counter means zero.
  return #text <= MAX_COUNTER_LENGTH and string.find(text, pattern) ~= nil
end

-- `attempts` holds a count. `failures` and `outages` hold a count and a time.
local function check_head_counters(state, add_fault)
  local is_valid = is_valid_counter(state.attempts, "^[1-9]%d*$")
    and is_valid_counter(state.failures, "^%d+ %d+$")
    and is_valid_counter(state.outages, "^%d+ %d+$")
  if is_valid then return end
  local attempts = string.sub(state.attempts or "", 1, 20)
  local failures = string.sub(state.failures or "", 1, 40)
  add_fault("bad-counters", attempts .. "; " .. failures)
end

local function check_group(shard, state)
  local faults = {}
  local function add_fault(code, detail) table.insert(faults, new_fault(code, detail)) end
  check_group_controls(state, add_fault)
  if state.depth == 0 then
    check_empty_group(state, add_fault)
    return faults
  end
  check_tier(state, add_fault)
  if state.is_leased then check_lock(shard, state, add_fault) end
  if state.due then check_score(shard, state, add_fault) end
  check_width(state, add_fault)
  -- Only a subgroup has a readable slot.
  if state.is_slot_readable and state.slot ~= get_expected_slot(shard, state) then
    add_fault("no-place", state.slot or "none")
  end
  check_head_counters(state, add_fault)
  return faults
end

--@define check_group_controls
-- Call add_fault(code, detail) for each fault in a group's pause, halt, rate and dead-lettering records.
--@include format_int
--@include is_pause_record
--@include is_rate_override
local function check_group_controls(state, add_fault)
  if state.paused and not is_pause_record(state.paused) then
    add_fault("bad-pause", string.sub(state.paused, 1, MAX_FAULT_DETAIL))
  end
  if state.rate and not is_rate_override(state.rate) then
    add_fault("bad-rate", string.sub(state.rate, 1, MAX_FAULT_DETAIL))
  end
  -- If the group is empty, check_leftovers reports this record instead.
  if state.cascade and state.depth > 0 then
    local cascade_count = tonumber(string.match(state.cascade, "^([1-9]%d*) "))
    if not cascade_count or cascade_count > state.depth then
      add_fault("bad-doom", string.sub(state.cascade, 1, MAX_FAULT_DETAIL) .. "; " .. format_int(state.depth))
    end
  end
end

--@define check_slot
-- Return the faults of a member of `places:<group>` and, if it is an empty subgroup of that group, its state.
--@include get_parent_group
--@include read_group_state
--@include check_group
--@include new_fault
local function check_slot(shard, parent, member)
  local exists = redis.call("ZSCORE", shard.prefix .. ":places:" .. parent, member)
  if not exists then return {} end -- Removed since the scan.
  if get_parent_group(member) ~= parent then return { new_fault("stray-place", member, parent) } end
  local state = read_group_state(shard, member)
  if not state then return {} end -- `survey` reports the key that has the wrong type.
  if state.depth > 0 then return {} end -- A subgroup that still has its message is checked as a group.
  return check_group(shard, state), state
end

--@define check_message
-- Return the faults and state of a scheduled message. It should have a due time, and either data or, if it is a holding
-- message, a group whose list contains it.
--@include has_valid_header
--@include is_timestamp
--@include split_scheduled_data
--@include find_in_window
--@include new_fault
-- Return whether a value of `scheduled:data` holds the message with this id.
local function is_valid_scheduled_data(id, data)
  local message = split_scheduled_data(data)
  if not message or message.group == "" then return false end
  return has_valid_header(message.element) and string.sub(message.element, 1, ID_LENGTH) == id
end

local function read_scheduled_state(shard, id)
  local prefix = shard.prefix
  local state = {
    id = id,
    due = redis.call("ZSCORE", prefix .. ":scheduled", id),
    data = redis.call("HGET", prefix .. ":scheduled:data", id),
    holding_group = redis.call("HGET", prefix .. ":scheduled:held", id),
    dedup_key = redis.call("HGET", prefix .. ":scheduled:dedup", id),
  }
  -- `presence` is "present", "absent", or "unknown" if the group is too long to search.
  if state.holding_group then state.presence = find_in_window(shard, state.holding_group, id) end
  return state
end

-- Return a fault if a scheduled message's records are incomplete or contradict each other, otherwise nil.
local function check_scheduling_records(shard, state)
  if state.data and state.holding_group then return new_fault("scheduled-twice", state.holding_group) end
  if state.data then
    if not is_valid_scheduled_data(state.id, state.data) then
      if state.due then return new_fault("bad-schedule") end
      return new_fault("data-alone")
    end
    if not state.due then return new_fault("never-due") end
    return nil
  end
  if state.holding_group then
    if not state.due then return new_fault("held-without-moment", state.holding_group) end
    -- A due message may be handled before its scheduling records are deleted.
    local is_due = tonumber(state.due) <= shard.now_ms
    if state.presence == "absent" and not is_due then return new_fault("held-but-gone", state.holding_group) end
    return nil
  end
  -- There is no message, so any other record is left over.
  if state.due then return new_fault("moment-alone") end
  if state.dedup_key then return new_fault("dedup-alone", state.dedup_key) end
  return nil
end

local function check_message(shard, id)
  local state = read_scheduled_state(shard, id)
  local faults = {}
  if state.due and not is_timestamp(state.due) then table.insert(faults, new_fault("bad-moment", state.due)) end
  local fault = check_scheduling_records(shard, state)
  if fault then table.insert(faults, fault) end
  return faults, state
end

--@define check_worker
-- Return the faults in a worker's registration.
--@include is_timestamp
--@include new_fault
local MAX_CLOCK_SKEW_MS = 60000 -- The server clock may have moved backwards.

local function check_worker(shard, worker)
  local heartbeat_ms = redis.call("ZSCORE", shard.prefix .. ":workers", worker)
  if not heartbeat_ms then return {} end -- Unregistered since the scan.
  if is_timestamp(heartbeat_ms, shard.now_ms + MAX_CLOCK_SKEW_MS) then return {} end
  return { new_fault("bad-heartbeat", heartbeat_ms) }
end

--@define check_queue
-- Return the faults and state of the queue: its rate, counters, backlog, last token and flags.
--@include format_int
--@include check_flags
--@include count_messages
--@include find_invalid_counters
--@include read_hash
--@include is_token
--@include is_integer
--@include new_fault
--@include is_rate_override
local BACKLOG_TIERS = { "0", "1", "2", "3", "4" }

-- Add a fault for each incorrect count and unknown tier in `backlog`. `message_counts` is nil if there were too many
-- groups to count.
local function check_backlog(shard, message_counts, faults)
  local function report(field, stored, actual)
    local parts = { string.sub(field, 1, MAX_FAULT_DETAIL), string.sub(stored, 1, MAX_FAULT_DETAIL), actual }
    local fault = new_fault("wrong-backlog", table.concat(parts, ", "))
    fault.field = field -- repair_backlog needs the exact name, which the detail may truncate.
    table.insert(faults, fault)
  end

  local backlog = read_hash(shard.prefix .. ":backlog")
  for _, tier in ipairs(BACKLOG_TIERS) do
    local stored = backlog[tier] or "0"
    if message_counts then
      local actual = format_int(message_counts[tier])
      if stored ~= actual then report(tier, stored, actual) end
    elseif not is_integer(stored) then
      report(tier, stored, "?")
    end
  end
  for field, stored in pairs(backlog) do
    local is_tier = string.find(field, "^[0-4]$")
    if not is_tier then report(field, stored, "0") end
  end
end

local function check_queue(shard)
  local faults, state = check_flags(shard)
  local function add_fault(code, detail) table.insert(faults, new_fault(code, detail)) end

  local last_token = shard.size.fence -- For this key, open_shard stores the value instead of a size.
  if last_token and not is_token(shard, last_token) then
    add_fault("bad-fence", string.sub(last_token, 1, MAX_FAULT_DETAIL))
  end
  local rate = redis.call("HGET", shard.prefix .. ":rates", WHOLE_QUEUE)
  if rate and not is_rate_override(rate) then add_fault("bad-rate", string.sub(rate, 1, MAX_FAULT_DETAIL)) end

  state.invalid_counters = find_invalid_counters(shard.prefix .. ":stats")
  for _, counter in ipairs(state.invalid_counters) do add_fault("bad-counter", counter.name .. " " .. counter.value) end

  state.message_counts = count_messages(shard)
  check_backlog(shard, state.message_counts, faults)
  -- Not a real fault: it tells the caller to count the messages itself, over several calls.
  if not state.message_counts then add_fault("uncounted") end
  return faults, state
end

--@define check_flags
-- Return the faults and state of the queue's flags (see set_flag) and stop record.
--@include has_flag
--@include is_pause_record
--@include new_fault
local FLAGS = { "doomed", "moving", "rates", "stopped", "topics", "wide" }

-- Return whether a string is a non-empty list of known flags, without duplicates and separated by single spaces.
local function are_flags_valid(text)
  local is_allowed = {}
  for _, flag in ipairs(FLAGS) do is_allowed[flag] = true end
  local flags = {}
  for flag in string.gmatch(text, "%S+") do
    if not is_allowed[flag] then return false end
    is_allowed[flag] = false -- Only once.
    table.insert(flags, flag)
  end
  return #flags > 0 and table.concat(flags, " ") == text
end

-- The flags are words in the empty field of `paused`, such as "rates wide". Each says that some other data exists.
local function check_flags(shard)
  local prefix = shard.prefix
  local stop_record = redis.call("HGET", prefix .. ":meta", "stopped")
  local should_be_set = {
    doomed = redis.call("HLEN", prefix .. ":doomed") > 0,
    rates = redis.call("HLEN", prefix .. ":rates") > 0,
    wide = redis.call("HLEN", prefix .. ":wide") > 0,
    moving = redis.call("HLEN", prefix .. ":moving") > 0,
    stopped = stop_record ~= false,
    topics = redis.call("HEXISTS", prefix .. ":meta", "topics") == 1,
  }
  local faults = {}
  local has_flags_field = redis.call("HEXISTS", prefix .. ":paused", "") == 1
  if has_flags_field and not are_flags_valid(shard.flags) then
    -- The quotes tell this detail apart from the name of a flag; see repair_flag.
    table.insert(faults, new_fault("wrong-flag", "'" .. string.sub(shard.flags, 1, MAX_FAULT_DETAIL) .. "'"))
  end
  for _, flag in ipairs(FLAGS) do
    if has_flag(shard, flag) ~= should_be_set[flag] then table.insert(faults, new_fault("wrong-flag", flag)) end
  end
  -- A stop record is a pause record without the first word.
  if stop_record and not is_pause_record("paused " .. stop_record) then
    table.insert(faults, new_fault("bad-pause", string.sub(stop_record, 1, MAX_FAULT_DETAIL)))
  end
  return faults, { known_flags = FLAGS, stop_record = stop_record }
end

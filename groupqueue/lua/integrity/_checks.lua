-- Find inconsistencies in a shard's data.

--@define find_faults
-- Check a group, a member of `places:<group>`, a scheduled message, a worker or the queue. Return the faults
-- as {{code, detail, name if it differs}, …}, and the state needed to repair them.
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
  return check_group(shard, state), state
end

--@define check_group
-- Return a group's faults as {{code, detail}, …}, given the result of read_group_state. Each rule returns a
-- detail string (possibly "") if it finds its fault, otherwise nil. core/operations/integrity.py describes
-- the codes and which are repairable.
--@include format_int
--@include is_valid_due_time
--@include is_token
--@include check_group_controls
--@include get_expected_slot
local TOLERANCE_MS = 1000 -- Smaller time differences are ignored.
local MAX_IN_FLIGHT = 1000 -- The largest width that a call accepts.
local MAX_LEASE_MS = 1000000000000 -- The longest lease that a call accepts.

-- An empty group should leave only operator settings behind.
local function find_leftovers(state)
  local names = {}
  for _, entry in ipairs(state.ready_entries) do table.insert(names, "ready:" .. entry.tier) end
  local function add_if_set(name, value) if value then table.insert(names, name) end end
  add_if_set("prio", state.started == 0 and state.tier)
  add_if_set("attempts", state.attempts)
  add_if_set("failures", state.failures)
  add_if_set("outages", state.outages)
  add_if_set("errors", state.errors)
  add_if_set("unhandled", state.unhandled)
  add_if_set("details", state.details)
  add_if_set("holders", state.holder)
  add_if_set("doomed", state.doomed)
  add_if_set("places", state.slot)
  add_if_set("wide", state.width and state.started == 0)
  add_if_set("paused", state.paused and string.sub(state.paused, 1, 6) == "halted")
  return #names > 0 and table.concat(names, ", ") or nil
end

local function is_number(text, pattern)
  return not text or (string.find(text, pattern) ~= nil and #text < 36) -- Long enough for two numbers.
end

local function check_width(state)
  if state.started == 0 and not state.width then return nil end
  local is_valid = string.find(state.width or "", "^[1-9]%d*$") and tonumber(state.width) <= MAX_IN_FLIGHT
  return not is_valid and string.sub(state.width or "none", 1, 50) or nil
end

local function check_tier(state)
  return not string.find(state.tier or "", "^[0-4]$") and (state.tier or "none") or nil
end

local RULES_WHEN_EMPTY = {
  { "no-tier", function(state) return state.started > 0 and check_tier(state) or nil end },
  { "bad-width", check_width },
  { "lock-without-messages", function(state) return state.is_leased and "" or nil end },
  { "left-over", find_leftovers },
}
local RULES_WITH_MESSAGES = {
  { "not-ready", function(state) return #state.ready_entries == 0 and "" or nil end },
  { "several-tiers", function(state)
    local tiers = {}
    for index, entry in ipairs(state.ready_entries) do tiers[index] = entry.tier end
    return #tiers > 1 and table.concat(tiers, ", ") or nil
  end },
  { "no-tier", check_tier },
  { "wrong-tier", function(state)
    local entry = #state.ready_entries == 1 and state.ready_entries[1]
    return entry and string.find(state.tier or "", "^[0-4]$") and entry.tier ~= state.tier
      and state.tier .. ", " .. entry.tier or nil
  end },
  { "bad-token", function(state, shard)
    return state.is_leased and not is_token(shard, state.token) and string.sub(state.token, 1, 50) or nil
  end },
  { "lock-without-expiry", function(state) return state.left_ms == -1 and "" or nil end },
  { "lock-too-long", function(state) return state.left_ms > MAX_LEASE_MS and format_int(state.left_ms) or nil end },
  { "not-the-deadline", function(state, shard)
    local due = not state.paused and state.left_ms > TOLERANCE_MS and state.ready_entries[1]
      and state.ready_entries[1].due
    if not due or due == "inf" then return nil end
    local difference_ms = tonumber(due) - shard.now_ms - state.left_ms
    return math.abs(difference_ms) > TOLERANCE_MS and format_int(difference_ms) or nil
  end },
  -- The lock disappeared before its deadline. A settled lease leaves no `holders` entry, and an expired one
  -- leaves a score in the past unless a rate limit has moved it.
  { "lock-gone", function(state, shard)
    local due = state.ready_entries[1] and tonumber(state.ready_entries[1].due)
    local is_waiting = due and state.ready_entries[1].due ~= "inf" and due > shard.now_ms + TOLERANCE_MS
    return is_waiting and state.holder and not state.is_leased and not state.is_rate_limited
      and not state.holds_until and state.holder or nil
  end },
  { "bad-moment", function(state, shard)
    local due = not state.is_leased and not state.paused and state.ready_entries[1] and state.ready_entries[1].due
    return due and due ~= "inf" and not is_valid_due_time(shard, state, due) and due or nil
  end },
  { "held-without-pause", function(state)
    return not state.paused and state.ready_entries[1] and state.ready_entries[1].due == "inf" and "" or nil
  end },
  { "paused-but-due", function(state)
    return state.paused and state.ready_entries[1] and state.ready_entries[1].due ~= "inf" and "" or nil
  end },
  { "too-early", function(state)
    local due = state.holds_until and not state.is_leased and not state.doomed and state.ready_entries[1]
      and state.ready_entries[1].due
    return due and due ~= "inf" and tonumber(due) < state.holds_until and format_int(state.holds_until) or nil
  end },
  { "bad-width", check_width },
  { "no-place", function(state, shard)
    return state.has_slots and state.slot ~= get_expected_slot(shard, state) and (state.slot or "none") or nil
  end },
  { "bad-counters", function(state)
    return not (is_number(state.attempts, "^[1-9]%d*$") and is_number(state.failures, "^%d+ %d+$")
        and is_number(state.outages, "^%d+ %d+$"))
      and string.sub(state.attempts or "", 1, 20) .. "; " .. string.sub(state.failures or "", 1, 40) or nil
  end },
}

local function check_group(shard, state)
  local faults = state and check_group_controls(state) or {}
  for _, rule in ipairs(state and (state.depth == 0 and RULES_WHEN_EMPTY or RULES_WITH_MESSAGES) or {}) do
    local detail = rule[2](state, shard)
    if detail then table.insert(faults, { rule[1], detail }) end
  end
  return faults
end

--@define check_group_controls
-- Return the faults in a group's pause, halt, rate and dead-lettering records as {{code, detail}, …}.
--@include format_int
--@include is_pause_record
--@include parse_rate
local MAX_DETAIL_LENGTH = 50

local function check_group_controls(state)
  local faults = {}
  local function add_fault(code, detail) table.insert(faults, { code, detail }) end
  if state.paused and not is_pause_record(state.paused) then
    add_fault("bad-pause", string.sub(state.paused, 1, MAX_DETAIL_LENGTH))
  end
  if state.rate and state.rate ~= "none" and not parse_rate(state.rate) then
    add_fault("bad-rate", string.sub(state.rate, 1, MAX_DETAIL_LENGTH))
  end
  local count = state.doomed and tonumber(string.match(state.doomed, "^([1-9]%d*) "))
  -- check_group reports this record as left over if the group is empty.
  if state.doomed and state.depth > 0 and not (count and count <= state.depth) then
    add_fault("bad-doom", string.sub(state.doomed, 1, MAX_DETAIL_LENGTH) .. "; " .. format_int(state.depth))
  end
  return faults
end

--@define check_slot
-- Return the faults and state of a member of `places:<group>`. A subgroup that still has its message is
-- checked as a group instead.
--@include get_parent_group
--@include read_group_state
--@include check_group
local function check_slot(shard, parent, member)
  local exists = redis.call("ZSCORE", shard.prefix .. ":places:" .. parent, member)
  if not exists then return {} end -- Removed since the scan.
  if get_parent_group(member) ~= parent then return { { "stray-place", member, parent } } end
  local state = read_group_state(shard, member)
  return state and state.depth == 0 and check_group(shard, state) or {}, state
end

--@define check_message
-- Return the faults and state of a scheduled message.
--@include is_in_window
--@include has_valid_header
--@include is_timestamp
local function validate_data(id, stored)
  local length = string.match(stored, "^M[0-4]%d%d%d%d(%d%d%d%d)")
  local element = length and tonumber(length) > 0 and string.sub(stored, 11 + tonumber(length))
  return element and has_valid_header(element) and string.sub(element, 1, ID_LENGTH) == id
end

local function check_message(shard, id)
  local prefix = shard.prefix
  local state = { id = id, due = redis.call("ZSCORE", prefix .. ":scheduled", id),
    data = redis.call("HGET", prefix .. ":scheduled:data", id),
    group = redis.call("HGET", prefix .. ":scheduled:held", id),
    dedup_key = redis.call("HGET", prefix .. ":scheduled:dedup", id) }
  local faults = {}
  local function add_fault(code, detail) table.insert(faults, { code, detail or "" }) end
  if state.due and not is_timestamp(state.due) then add_fault("bad-moment", state.due) end
  if state.group then state.is_in_group = is_in_window(shard, state.group, id) end
  if state.data and state.group then
    add_fault("scheduled-twice", state.group)
  elseif state.data then
    local is_valid_data = validate_data(id, state.data)
    if not is_valid_data and state.due then
      add_fault("bad-schedule")
    elseif not is_valid_data then
      add_fault("data-alone")
    elseif not state.due then
      add_fault("never-due")
    end
  elseif state.group then
    if not state.due then
      add_fault("held-without-moment", state.group)
    -- A due message may be handled before its scheduling records are deleted.
    elseif tonumber(state.due) > shard.now_ms and state.is_in_group == false then
      add_fault("held-but-gone", state.group)
    end
  elseif state.due then
    add_fault("moment-alone")
  elseif state.dedup_key then
    add_fault("dedup-alone", state.dedup_key)
  end
  return faults, state
end

--@define check_worker
-- Return the faults in a worker's registration, and the worker id.
--@include is_timestamp
local MAX_CLOCK_SKEW_MS = 60000 -- The server clock may have moved backwards.

local function check_worker(shard, worker)
  local heartbeat_ms = redis.call("ZSCORE", shard.prefix .. ":workers", worker)
  if not heartbeat_ms or is_timestamp(heartbeat_ms, shard.now_ms + MAX_CLOCK_SKEW_MS) then
    return {}, worker
  end
  return { { "bad-heartbeat", heartbeat_ms } }, worker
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
--@include parse_rate
local BACKLOG_TIERS = { "0", "1", "2", "3", "4" }

-- Find incorrect counts and unknown tiers in `backlog`.
local function check_backlog(shard, sums)
  local details, backlog = {}, read_hash(shard.prefix .. ":backlog")
  for _, tier in ipairs(BACKLOG_TIERS) do
    local stored = backlog[tier] or "0"
    backlog[tier] = nil
    if not is_integer(stored) or (sums and tonumber(stored) ~= sums[tier]) then
      table.insert(details, tier .. ", " .. string.sub(stored, 1, 50) .. ", "
        .. (sums and format_int(sums[tier]) or "?"))
    end
  end
  for field, stored in pairs(backlog) do
    table.insert(details, string.sub(field, 1, 50) .. ", " .. string.sub(stored, 1, 50) .. ", 0")
  end
  return details
end

local function check_queue(shard)
  local prefix = shard.prefix
  local faults, state = check_flags(shard)
  state.sums, state.counters = count_messages(shard), find_invalid_counters(prefix .. ":stats")
  local function add_fault(code, detail) table.insert(faults, { code, detail }) end
  if shard.size.fence and not is_token(shard, shard.size.fence) then
    add_fault("bad-fence", string.sub(shard.size.fence, 1, 50))
  end
  local rate = redis.call("HGET", prefix .. ":rates", "")
  if rate and rate ~= "none" and not parse_rate(rate) then add_fault("bad-rate", string.sub(rate, 1, 50)) end
  for _, counter in ipairs(state.counters) do add_fault("bad-counter", table.concat(counter, " ")) end
  for _, detail in ipairs(check_backlog(shard, state.sums)) do add_fault("wrong-backlog", detail) end
  if not state.sums then add_fault("uncounted", "") end
  return faults, state
end

--@define check_flags
-- Return the faults and state of the queue's flags (see set_flag) and stop record.
--@include has_flag
--@include is_pause_record
local FLAGS = { "doomed", "moving", "rates", "stopped", "topics", "wide" }

-- Return whether the string contains only known flags, without duplicates.
local function are_flags_valid(text)
  local flags, is_seen = {}, {}
  for flag in string.gmatch(text, "%S+") do
    for _, known in ipairs(FLAGS) do
      if flag == known and not is_seen[flag] then flags[#flags + 1] = flag end
    end
    is_seen[flag] = true
  end
  return #flags > 0 and table.concat(flags, " ") == text
end

local function check_flags(shard)
  local prefix, faults = shard.prefix, {}
  local function size(name) return redis.call("HLEN", prefix .. ":" .. name) end
  local stop = redis.call("HGET", prefix .. ":meta", "stopped")
  local expected = { doomed = size("doomed") > 0, rates = size("rates") > 0, wide = size("wide") > 0,
    moving = size("moving") > 0, stopped = stop and true or false,
    topics = redis.call("HEXISTS", prefix .. ":meta", "topics") == 1 }
  if redis.call("HEXISTS", prefix .. ":paused", "") == 1 and not are_flags_valid(shard.flags) then
    table.insert(faults, { "wrong-flag", "'" .. string.sub(shard.flags, 1, 50) .. "'" })
  end
  for _, flag in ipairs(FLAGS) do
    if expected[flag] ~= has_flag(shard, flag) then table.insert(faults, { "wrong-flag", flag }) end
  end
  if stop and not is_pause_record(stop, true) then
    table.insert(faults, { "bad-pause", string.sub(stop, 1, 50) })
  end
  return faults, { flags = FLAGS, stop = stop }
end

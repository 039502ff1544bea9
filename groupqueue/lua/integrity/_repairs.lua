-- Repair the inconsistencies found by the integrity checks.

--@define repair_group
-- Repair a group, given its faults and the result of read_group_state.
-- Invariants: the messages, their order, an existing lease and a valid due time are preserved.
--@include format_int
--@include format_score
--@include has_flag
--@include is_timestamp
--@include is_valid_due_time
--@include decrement_doomed
--@include get_tier
--@include get_expected_slot
--@include clear_group_state
--@include place_groups
--@include set_flag
local MIN_REPAIRED_LEASE_MS = 60000 -- Long enough for a live worker to renew the lease.
local MAX_REPAIRED_LEASE_MS = 604800000 -- One week.

-- Return the lease deadline as a string, or nil if there is no lease. Fix a missing or excessive lock expiry.
local function repair_deadline(shard, state, has_fault)
  if not state.is_leased then return nil end
  local ttl_ms = state.left_ms
  if ttl_ms == -1 or has_fault["lock-too-long"] then
    local due = ttl_ms == -1 and state.ready_entries[1] and state.ready_entries[1].due
    if not is_timestamp(due, shard.now_ms + MAX_REPAIRED_LEASE_MS) then due = 0 end
    ttl_ms = math.max(MIN_REPAIRED_LEASE_MS, math.floor(tonumber(due)) - shard.now_ms)
    redis.call("PEXPIRE", shard.prefix .. ":lock:" .. state.group, format_int(ttl_ms))
  end
  return format_int(shard.now_ms + ttl_ms)
end

-- Reset a missing or invalid width to 1.
local function reset_width(shard, parent)
  redis.call("HSET", shard.prefix .. ":wide", parent, "1")
  if not has_flag(shard, "wide") then set_flag(shard, "wide", true) end
end

-- Repair a concurrent group's width or a subgroup's slot.
local function repair_width(shard, state, has_fault, tier)
  if has_fault["bad-width"] then reset_width(shard, state.group) end
  if not has_fault["no-place"] then return end
  redis.call("ZADD", shard.prefix .. ":places:" .. state.parent, get_expected_slot(shard, state), state.group)
  if redis.call("HEXISTS", shard.prefix .. ":wide", state.parent) == 0 then
    reset_width(shard, state.parent)
  end
  redis.call("HSETNX", shard.prefix .. ":prio", state.parent, tier)
end

-- Repair or delete malformed pause, halt, rate and dead-lettering records.
local function repair_controls(shard, state, has_fault)
  local prefix, group = shard.prefix, state.group
  if has_fault["bad-pause"] then
    -- Subgroups can only be halted. A pause would outlive the subgroup, and `resume` could not reach it.
    local kind = (state.parent or string.find(state.paused, "^halted")) and "halted" or "paused"
    local reason = string.gsub(string.sub(state.paused, 1, 200), "%c", " ")
    state.paused = kind .. " " .. format_int(shard.now_ms) .. " " .. reason
    redis.call("HSET", prefix .. ":paused", group, state.paused)
  end
  if has_fault["bad-rate"] then
    redis.call("HDEL", prefix .. ":rates", group)
    set_flag(shard, "rates", redis.call("HLEN", prefix .. ":rates") > 0)
  end
  if has_fault["bad-doom"] then
    local head_id = string.match(state.doomed, "^[1-9]%d* (.*)$")
    if head_id then
      redis.call("HSET", prefix .. ":doomed", group, format_int(state.depth) .. " " .. head_id)
    else
      decrement_doomed(shard, group)
    end
  end
end

local function repair_group(shard, state, has_fault)
  local prefix, group = shard.prefix, state.group
  local tier = string.match(state.tier or "", "^[0-4]$") or (state.ready_entries[1] and state.ready_entries[1].tier)
  if not tier then -- A concurrent group has the same tier as its subgroups.
    local subgroup = state.started > 0 and redis.call("ZRANGE", prefix .. ":places:" .. group, "0", "0")[1]
    tier = subgroup and get_tier(shard, subgroup) or "0"
  end
  local due
  for _, entry in ipairs(state.ready_entries) do
    if is_valid_due_time(shard, state, entry.due) and (not due or entry.tier == tier) then due = entry.due end
    if entry.tier ~= tier then redis.call("ZREM", prefix .. ":ready:" .. entry.tier, group) end
  end
  if has_fault["bad-token"] then -- The worker can no longer settle this lease.
    redis.call("DEL", prefix .. ":lock:" .. group, prefix .. ":batch:" .. group)
    state.is_leased = false
  end
  -- place_groups clears the "waiting for a slot" state (2), so make the subgroup due to request one again.
  local awaits_slot = state.slot == "2"
  if not due or awaits_slot or has_fault["bad-token"] or has_fault["lock-gone"] then
    due = format_score(shard.now)
  end
  repair_controls(shard, state, has_fault)
  repair_width(shard, state, has_fault, tier)
  if state.depth == 0 then
    clear_group_state(shard, group, tier)
    if state.started > 0 then redis.call("HSET", prefix .. ":prio", group, tier) end
    return
  end
  redis.call("HSET", prefix .. ":prio", group, tier)
  if has_fault["bad-counters"] then
    redis.call("HDEL", prefix .. ":attempts", group)
    redis.call("HDEL", prefix .. ":failures", group)
    redis.pcall("HDEL", prefix .. ":outages", group)
  end
  if has_fault["bad-token"] or has_fault["lock-gone"] then redis.call("HDEL", prefix .. ":holders", group) end
  local deadline = repair_deadline(shard, state, has_fault)
  if deadline then
    redis.call("ZADD", prefix .. ":ready:" .. tier, state.paused and "+inf" or deadline, group)
  else
    place_groups(shard, { { group, tier, due, state.depth } })
  end
end

--@define repair_message
-- Repair a scheduled message's records, given the state from check_message. Return whether it succeeded.
-- Invariants: the only copy of a message is never deleted.
--@include format_int
--@include delete_scheduled

-- Move corrupt data that no script would read again to the dead letters, where operators can see it. Return
-- whether the stream accepted it.
local function dead_letter_corrupt_data(shard, state)
  local tier, length = string.match(state.data, "^M([0-4])%d%d%d%d(%d%d%d%d)")
  local group_end = 10 + (tonumber(length) or 0)
  local added = redis.pcall("XADD", shard.prefix .. ":dead", "*",
    "group", string.sub(state.data, 11, group_end), "tier", tier or "",
    "element", string.sub(state.data, length and group_end + 1 or 1), "reason", "data-alone",
    "error", "scheduled message " .. state.id .. " had corrupt data and no due time",
    "deliveries", "0", "failures", "0")
  return type(added) == "string"
end

local function repair_message(shard, state, code)
  local prefix, id = shard.prefix, state.id
  if code == "bad-schedule" then return false end
  if code == "never-due" or code == "bad-moment" then
    redis.call("ZADD", prefix .. ":scheduled", format_int(shard.now_ms), id)
  elseif code == "data-alone" then
    if not dead_letter_corrupt_data(shard, state) then return false end
    delete_scheduled(shard, { id })
  elseif code == "scheduled-twice" then
    if state.is_in_group == nil then return false end
    redis.call("HDEL", prefix .. (state.is_in_group and ":scheduled:data" or ":scheduled:held"), id)
    redis.call("ZADD", prefix .. ":scheduled", "NX", format_int(shard.now_ms), id)
  else
    delete_scheduled(shard, { id })
  end
  return true
end

--@define repair_queue
-- Repair one queue-level fault, given the state from check_queue. Return whether it succeeded.
-- Invariants: a stopped queue stays stopped until an operator starts it.
--@include format_int
--@include has_flag
--@include set_flag
local function repair_flag(shard, state, flag)
  if flag == "stopped" and has_flag(shard, flag) then
    redis.call("HSET", shard.prefix .. ":meta", "stopped", format_int(shard.now_ms) .. " reason unknown")
  elseif string.sub(flag, 1, 1) ~= "'" then
    set_flag(shard, flag, not has_flag(shard, flag))
  else -- The whole value is malformed. Rewrite it with the flags that has_flag finds.
    local enabled = {}
    for _, name in ipairs(state.flags) do
      if has_flag(shard, name) then table.insert(enabled, name) end
    end
    shard.flags = ""
    redis.call("HDEL", shard.prefix .. ":paused", "")
    for _, name in ipairs(enabled) do set_flag(shard, name, true) end
  end
end

local function repair_backlog(shard, state, tier)
  if state.sums and state.sums[tier] then
    redis.call("HSET", shard.prefix .. ":backlog", tier, format_int(state.sums[tier]))
  elseif string.find(tier, "^[0-4]$") then
    return false
  else
    redis.call("HDEL", shard.prefix .. ":backlog", tier)
  end
  return true
end

local function repair_queue(shard, state, code, detail)
  local prefix = shard.prefix
  if code == "wrong-flag" then
    repair_flag(shard, state, detail)
  elseif code == "bad-pause" then
    local reason = string.gsub(string.sub(state.stop, 1, 200), "%c", " ")
    redis.call("HSET", prefix .. ":meta", "stopped", format_int(shard.now_ms) .. " " .. reason)
  elseif code == "bad-rate" then
    redis.call("HDEL", prefix .. ":rates", "")
    set_flag(shard, "rates", redis.call("HLEN", prefix .. ":rates") > 0)
  elseif code == "bad-fence" then
    redis.call("DEL", prefix .. ":fence") -- Tokens continue from the clock.
  elseif code == "bad-counter" then
    for _, counter in ipairs(state.counters) do redis.call("HDEL", prefix .. ":stats", counter[1]) end
  elseif code == "wrong-backlog" then
    return repair_backlog(shard, state, string.match(detail, "^[^,]*"))
  else
    return false
  end
  return true
end

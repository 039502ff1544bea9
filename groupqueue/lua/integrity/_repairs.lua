-- Repair the inconsistencies found by the integrity checks.

--@define repair_group
-- repair_group: repair a group, given its faults and what read_group_state saw.
-- Invariants: its messages and their order; a lease whose lock is there; a sound due moment.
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
local LEASE_LEFT_MS = 60000 -- a worker that is alive renews its lease sooner
local MAX_LEFT_MS = 604800000 -- a week

-- When the lease of a group ends, as text; nil when it has none. Gives an expiry to a lock without one.
local function lease_end(shard, seen, has_fault)
  if not seen.is_leased then return nil end
  local left_ms = seen.left_ms
  if left_ms == -1 or has_fault["lock-too-long"] then
    local due = left_ms == -1 and seen.stands[1] and seen.stands[1].due
    if not is_timestamp(due, shard.now_ms + MAX_LEFT_MS) then due = 0 end
    left_ms = math.max(LEASE_LEFT_MS, math.floor(tonumber(due)) - shard.now_ms)
    redis.call("PEXPIRE", shard.prefix .. ":lock:" .. seen.group, format_int(left_ms))
  end
  return format_int(shard.now_ms + left_ms)
end

-- Notes the width 1 for a wide group whose width is lost or cannot be read.
local function make_wide(shard, wide)
  redis.call("HSET", shard.prefix .. ":wide", wide, "1")
  if not has_flag(shard, "wide") then set_flag(shard, "wide", true) end
end

-- Repairs the width of a wide group, and the lane of a started message.
local function mend_width(shard, seen, has_fault, tier)
  if has_fault["bad-width"] then make_wide(shard, seen.group) end
  if not has_fault["no-place"] then return end
  redis.call("ZADD", shard.prefix .. ":places:" .. seen.wide, get_expected_slot(shard, seen), seen.group)
  if redis.call("HEXISTS", shard.prefix .. ":wide", seen.wide) == 0 then make_wide(shard, seen.wide) end
  redis.call("HSETNX", shard.prefix .. ":prio", seen.wide, tier)
end

-- Repairs or removes notes that scripts cannot read: of a pause or halt, a rate, a dead-lettering.
local function mend_notes(shard, seen, has_fault)
  local prefix, group = shard.prefix, seen.group
  if has_fault["bad-pause"] then
    local kind = string.find(seen.paused, "^halted") and "halted" or "paused"
    local told = string.gsub(string.sub(seen.paused, 1, 200), "%c", " ")
    seen.paused = kind .. " " .. format_int(shard.now_ms) .. " " .. told
    redis.call("HSET", prefix .. ":paused", group, seen.paused)
  end
  if has_fault["bad-rate"] then
    redis.call("HDEL", prefix .. ":rates", group)
    set_flag(shard, "rates", redis.call("HLEN", prefix .. ":rates") > 0)
  end
  if has_fault["bad-doom"] then
    local behind = string.match(seen.doomed, "^[1-9]%d* (.*)$")
    if behind then
      redis.call("HSET", prefix .. ":doomed", group, format_int(seen.depth) .. " " .. behind)
    else
      decrement_doomed(shard, group)
    end
  end
end

local function repair_group(shard, seen, has_fault)
  local prefix, group = shard.prefix, seen.group
  local tier = string.match(seen.tier or "", "^[0-4]$") or (seen.stands[1] and seen.stands[1].tier)
  if not tier then -- a wide group has that of its started messages
    local started = seen.started > 0 and redis.call("ZRANGE", prefix .. ":places:" .. group, "0", "0")[1]
    tier = started and get_tier(shard, started) or "0"
  end
  local due
  for _, stand in ipairs(seen.stands) do
    if is_valid_due_time(shard, seen, stand.due) and (not due or stand.tier == tier) then due = stand.due end
    if stand.tier ~= tier then redis.call("ZREM", prefix .. ":ready:" .. stand.tier, group) end
  end
  if has_fault["bad-token"] then -- its worker can no longer settle it
    redis.call("DEL", prefix .. ":lock:" .. group, prefix .. ":batch:" .. group)
    seen.is_leased = false
  end
  -- place_groups forgets that a message waits for a lane (2), so the message becomes due now and
  -- asks for a lane itself.
  local is_late = seen.lane == "2"
  if not due or is_late or has_fault["bad-token"] or has_fault["lock-gone"] then due = format_score(shard.now) end
  mend_notes(shard, seen, has_fault)
  mend_width(shard, seen, has_fault, tier)
  if seen.depth == 0 then
    clear_group_state(shard, group, tier)
    if seen.started > 0 then redis.call("HSET", prefix .. ":prio", group, tier) end
    return
  end
  redis.call("HSET", prefix .. ":prio", group, tier)
  if has_fault["bad-counters"] then
    redis.call("HDEL", prefix .. ":attempts", group)
    redis.call("HDEL", prefix .. ":failures", group)
    redis.pcall("HDEL", prefix .. ":outages", group)
  end
  if has_fault["bad-token"] or has_fault["lock-gone"] then redis.call("HDEL", prefix .. ":holders", group) end
  local deadline = lease_end(shard, seen, has_fault)
  if deadline then
    redis.call("ZADD", prefix .. ":ready:" .. tier, seen.paused and "+inf" or deadline, group)
  else
    place_groups(shard, { { group, tier, due, seen.depth } })
  end
end

--@define repair_message
-- repair_message: repair the records of a scheduled message, given what check_message saw. Returns
-- whether it could. Invariants: a message that is stored nowhere else is not lost.
--@include format_int
--@include delete_scheduled

-- Adds data that is no message to the dead letters: no script would look at it again, and there
-- operators see it. Returns whether the stream took it.
local function set_aside(shard, seen)
  local tier, length = string.match(seen.data, "^M([0-4])%d%d%d%d(%d%d%d%d)")
  local upto = 10 + (tonumber(length) or 0)
  local added = redis.pcall("XADD", shard.prefix .. ":dead", "*", "group", string.sub(seen.data, 11, upto), "tier", tier or "",
    "element", string.sub(seen.data, length and upto + 1 or 1), "reason", "data-alone",
    "error", "it was noted as scheduled message " .. seen.id .. ", for no moment", "deliveries", "0", "failures", "0")
  return type(added) == "string"
end

local function repair_message(shard, seen, word)
  local prefix, id = shard.prefix, seen.id
  if word == "bad-schedule" then return false end
  if word == "never-due" or word == "bad-moment" then
    redis.call("ZADD", prefix .. ":scheduled", format_int(shard.now_ms), id)
  elseif word == "data-alone" then
    if not set_aside(shard, seen) then return false end
    delete_scheduled(shard, { id })
  elseif word == "scheduled-twice" then
    if seen.is_there == nil then return false end
    redis.call("HDEL", prefix .. (seen.is_there and ":scheduled:data" or ":scheduled:held"), id)
    redis.call("ZADD", prefix .. ":scheduled", "NX", format_int(shard.now_ms), id)
  else
    delete_scheduled(shard, { id })
  end
  return true
end

--@define repair_queue
-- repair_queue: repair one fault of the queue itself, given what check_queue saw. Returns whether it
-- could. Invariants: a stopped queue stays stopped until an operator starts it.
--@include format_int
--@include has_flag
--@include set_flag
local function mend_flag(shard, seen, word)
  if word == "stopped" and has_flag(shard, word) then
    redis.call("HSET", shard.prefix .. ":meta", "stopped", format_int(shard.now_ms) .. " why is not known any more")
  elseif string.sub(word, 1, 1) ~= "'" then
    set_flag(shard, word, not has_flag(shard, word))
  else -- the text as a whole: write anew the flags that scripts find in it
    local found = {}
    for _, known in ipairs(seen.flags) do
      if has_flag(shard, known) then table.insert(found, known) end
    end
    shard.flags = ""
    redis.call("HDEL", shard.prefix .. ":paused", "")
    for _, known in ipairs(found) do set_flag(shard, known, true) end
  end
end

local function mend_backlog(shard, seen, tier)
  if seen.sums and seen.sums[tier] then
    redis.call("HSET", shard.prefix .. ":backlog", tier, format_int(seen.sums[tier]))
  elseif string.find(tier, "^[0-4]$") then
    return false
  else
    redis.call("HDEL", shard.prefix .. ":backlog", tier)
  end
  return true
end

local function repair_queue(shard, seen, word, detail)
  local prefix = shard.prefix
  if word == "wrong-flag" then
    mend_flag(shard, seen, detail)
  elseif word == "bad-pause" then
    local told = string.gsub(string.sub(seen.stop, 1, 200), "%c", " ")
    redis.call("HSET", prefix .. ":meta", "stopped", format_int(shard.now_ms) .. " " .. told)
  elseif word == "bad-rate" then
    redis.call("HDEL", prefix .. ":rates", "")
    set_flag(shard, "rates", redis.call("HLEN", prefix .. ":rates") > 0)
  elseif word == "bad-fence" then
    redis.call("DEL", prefix .. ":fence") -- tokens go on from the clock
  elseif word == "bad-counter" then
    for _, counter in ipairs(seen.counters) do redis.call("HDEL", prefix .. ":stats", counter[1]) end
  elseif word == "wrong-backlog" then
    return mend_backlog(shard, seen, string.match(detail, "^[^,]*"))
  else
    return false
  end
  return true
end

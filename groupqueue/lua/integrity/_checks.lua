-- Find inconsistencies in a shard's data.

--@define find_faults
-- judge: what is wrong with a group, a member of `places:<group>`, a scheduled message, a worker or the
-- queue itself. Returns the faults {{word, detail, name if it is not the one given}, …} and what was
-- seen, for mending them.
--@include read_group_state
--@include check_group
--@include check_slot
--@include check_message
--@include check_worker
--@include check_flags
--@include check_queue
local function find_faults(shard, kind, name)
  local wide = string.match(kind, "^places:(.*)$")
  if wide then return check_slot(shard, wide, name) end
  if kind == "message" then return check_message(shard, name) end
  if kind == "worker" then return check_worker(shard, name) end
  if kind == "flags" then return check_flags(shard) end
  if kind == "queue" then return check_queue(shard) end
  local seen = read_group_state(shard, name)
  return check_group(shard, seen), seen
end

--@define check_group
-- check_group: what is wrong with a group, given what read_group_state saw: {{word, detail}, …}.
-- Each rule returns a detail, perhaps "", if it finds its fault, and nil if not. core/operations/integrity.py says
-- what the words mean, and whether repair mends them.
--@include format_int
--@include is_valid_due_time
--@include is_token
--@include check_group_controls
--@include get_expected_slot
local NEAR_MS = 1000 -- moments this close to now are not judged
local MAX_IN_FLIGHT = 1000 -- no call takes more
local MAX_LEASE_MS = 1000000000000 -- no call takes more

-- A group without messages may leave nothing but what an operator has set.
local function left_over(seen)
  local names = {}
  for _, stand in ipairs(seen.stands) do table.insert(names, "ready:" .. stand.tier) end
  local function note(name, value) if value then table.insert(names, name) end end
  note("prio", seen.started == 0 and seen.tier)
  note("attempts", seen.attempts)
  note("failures", seen.failures)
  note("outages", seen.outages)
  note("errors", seen.errors)
  note("unhandled", seen.unhandled)
  note("details", seen.details)
  note("holders", seen.holder)
  note("doomed", seen.doomed)
  note("places", seen.lane)
  note("wide", seen.width and seen.started == 0)
  note("paused", seen.paused and string.sub(seen.paused, 1, 6) == "halted")
  return #names > 0 and table.concat(names, ", ") or nil
end

local function is_number(text, pattern)
  return not text or (string.find(text, pattern) ~= nil and #text < 36) -- room for two numbers
end

local function bad_width(seen)
  if seen.started == 0 and not seen.width then return nil end
  local has_valid_header = string.find(seen.width or "", "^[1-9]%d*$") and tonumber(seen.width) <= MAX_IN_FLIGHT
  return not has_valid_header and string.sub(seen.width or "none", 1, 50) or nil
end

local function bad_tier(seen)
  return not string.find(seen.tier or "", "^[0-4]$") and (seen.tier or "none") or nil
end

local RULES_WHEN_EMPTY = {
  { "no-tier", function(seen) return seen.started > 0 and bad_tier(seen) or nil end },
  { "bad-width", bad_width },
  { "lock-without-messages", function(seen) return seen.is_leased and "" or nil end },
  { "left-over", left_over },
}
local RULES_WITH_MESSAGES = {
  { "not-ready", function(seen) return #seen.stands == 0 and "" or nil end },
  { "several-tiers", function(seen)
    local tiers = {}
    for index, stand in ipairs(seen.stands) do tiers[index] = stand.tier end
    return #tiers > 1 and table.concat(tiers, ", ") or nil
  end },
  { "no-tier", bad_tier },
  { "wrong-tier", function(seen)
    local stand = #seen.stands == 1 and seen.stands[1]
    return stand and string.find(seen.tier or "", "^[0-4]$") and stand.tier ~= seen.tier
      and seen.tier .. ", " .. stand.tier or nil
  end },
  { "bad-token", function(seen, shard)
    return seen.is_leased and not is_token(shard, seen.token) and string.sub(seen.token, 1, 50) or nil
  end },
  { "lock-without-expiry", function(seen) return seen.left_ms == -1 and "" or nil end },
  { "lock-too-long", function(seen) return seen.left_ms > MAX_LEASE_MS and format_int(seen.left_ms) or nil end },
  { "not-the-deadline", function(seen, shard)
    local due = not seen.paused and seen.left_ms > NEAR_MS and seen.stands[1] and seen.stands[1].due
    if not due or due == "inf" then return nil end
    local apart = tonumber(due) - shard.now_ms - seen.left_ms
    return math.abs(apart) > NEAR_MS and format_int(apart) or nil
  end },
  -- A lock is gone before its deadline. A lease that was settled has left no field in `holders`, and
  -- after one that ran out the score lies in the past, unless a rate has moved it.
  { "lock-gone", function(seen, shard)
    local due = seen.stands[1] and tonumber(seen.stands[1].due)
    local is_waiting = due and seen.stands[1].due ~= "inf" and due > shard.now_ms + NEAR_MS
    return is_waiting and seen.holder and not seen.is_leased and not seen.is_rated
      and not seen.held_until and seen.holder or nil
  end },
  { "bad-moment", function(seen, shard)
    local due = not seen.is_leased and not seen.paused and seen.stands[1] and seen.stands[1].due
    return due and due ~= "inf" and not is_valid_due_time(shard, seen, due) and due or nil
  end },
  { "held-without-pause", function(seen)
    return not seen.paused and seen.stands[1] and seen.stands[1].due == "inf" and "" or nil
  end },
  { "paused-but-due", function(seen)
    return seen.paused and seen.stands[1] and seen.stands[1].due ~= "inf" and "" or nil
  end },
  { "too-early", function(seen)
    local due = seen.held_until and not seen.is_leased and not seen.doomed and seen.stands[1] and seen.stands[1].due
    return due and due ~= "inf" and tonumber(due) < seen.held_until and format_int(seen.held_until) or nil
  end },
  { "bad-width", bad_width },
  { "no-place", function(seen, shard)
    return seen.has_lanes and seen.lane ~= get_expected_slot(shard, seen) and (seen.lane or "none") or nil
  end },
  { "bad-counters", function(seen)
    return not (is_number(seen.attempts, "^[1-9]%d*$") and is_number(seen.failures, "^%d+ %d+$")
        and is_number(seen.outages, "^%d+ %d+$"))
      and string.sub(seen.attempts or "", 1, 20) .. "; " .. string.sub(seen.failures or "", 1, 40) or nil
  end },
}

local function check_group(shard, seen)
  local faults = seen and check_group_controls(seen) or {}
  for _, rule in ipairs(seen and (seen.depth == 0 and RULES_WHEN_EMPTY or RULES_WITH_MESSAGES) or {}) do
    local detail = rule[2](seen, shard)
    if detail then table.insert(faults, { rule[1], detail }) end
  end
  return faults
end

--@define check_group_controls
-- check_group_controls: notes of a group that scripts cannot read, of a pause or halt, a rate or a
-- dead-lettering, given what read_group_state saw: {{word, detail}, …}.
--@include format_int
--@include is_pause_record
--@include parse_rate
local MAX_SHOWN = 50

local function check_group_controls(seen)
  local faults = {}
  local function fault(word, detail) table.insert(faults, { word, detail }) end
  if seen.paused and not is_pause_record(seen.paused) then
    fault("bad-pause", string.sub(seen.paused, 1, MAX_SHOWN))
  end
  if seen.rate and seen.rate ~= "none" and not parse_rate(seen.rate) then
    fault("bad-rate", string.sub(seen.rate, 1, MAX_SHOWN))
  end
  local count = seen.doomed and tonumber(string.match(seen.doomed, "^([1-9]%d*) "))
  -- For a group without messages, check_group reports it as left over.
  if seen.doomed and seen.depth > 0 and not (count and count <= seen.depth) then
    fault("bad-doom", string.sub(seen.doomed, 1, MAX_SHOWN) .. "; " .. format_int(seen.depth))
  end
  return faults
end

--@define check_slot
-- check_slot: what is wrong with a member of `places:<group>`, and what was seen of it. One whose
-- list has its message is judged as a group, not here.
--@include get_parent_group
--@include read_group_state
--@include check_group
local function check_slot(shard, wide, member)
  local is_there = redis.call("ZSCORE", shard.prefix .. ":places:" .. wide, member)
  if not is_there then return {} end -- gone by now
  if get_parent_group(member) ~= wide then return { { "stray-place", member, wide } } end
  local seen = read_group_state(shard, member)
  return seen and seen.depth == 0 and check_group(shard, seen) or {}, seen
end

--@define check_message
-- check_message: what is wrong with a scheduled message, and what was seen of it.
--@include is_in_window
--@include has_valid_header
--@include is_timestamp
local function sound_data(id, noted)
  local length = string.match(noted, "^M[0-4]%d%d%d%d(%d%d%d%d)")
  local element = length and tonumber(length) > 0 and string.sub(noted, 11 + tonumber(length))
  return element and has_valid_header(element) and string.sub(element, 1, 32) == id
end

local function check_message(shard, id)
  local prefix = shard.prefix
  local seen = { id = id, due = redis.call("ZSCORE", prefix .. ":scheduled", id),
    data = redis.call("HGET", prefix .. ":scheduled:data", id),
    group = redis.call("HGET", prefix .. ":scheduled:held", id),
    dedup_key = redis.call("HGET", prefix .. ":scheduled:dedup", id) }
  local faults = {}
  local function fault(word, detail) table.insert(faults, { word, detail or "" }) end
  if seen.due and not is_timestamp(seen.due) then fault("bad-moment", seen.due) end
  if seen.group then seen.is_there = is_in_window(shard, seen.group, id) end
  if seen.data and seen.group then
    fault("scheduled-twice", seen.group)
  elseif seen.data then
    local is_sound_data = sound_data(id, seen.data)
    if not is_sound_data and seen.due then
      fault("bad-schedule")
    elseif not is_sound_data then
      fault("data-alone")
    elseif not seen.due then
      fault("never-due")
    end
  elseif seen.group then
    if not seen.due then
      fault("held-without-moment", seen.group)
    -- Once it is due, it may have been handled while its records are still here.
    elseif tonumber(seen.due) > shard.now_ms and seen.is_there == false then
      fault("held-but-gone", seen.group)
    end
  elseif seen.due then
    fault("moment-alone")
  elseif seen.dedup_key then
    fault("dedup-alone", seen.dedup_key)
  end
  return faults, seen
end

--@define check_worker
-- check_worker: what is wrong with a worker's entry in the registry. Returns also the worker.
--@include is_timestamp
local CLOCKS_APART_MS = 60000 -- the server's clock may have been set back

local function check_worker(shard, worker)
  local seen = redis.call("ZSCORE", shard.prefix .. ":workers", worker)
  if not seen or is_timestamp(seen, shard.now_ms + CLOCKS_APART_MS) then return {}, worker end
  return { { "bad-heartbeat", seen } }, worker
end

--@define check_queue
-- check_queue: what is wrong with the queue itself: its rate, counters, backlog and last token, and
-- what check_flags finds. Returns the faults and what was seen.
--@include format_int
--@include check_flags
--@include count_messages
--@include find_invalid_counters
--@include read_hash
--@include is_token
--@include is_integer
--@include parse_rate
local BACKLOG_TIERS = { "0", "1", "2", "3", "4" }

-- Wrong numbers in `backlog`, and fields that are no tiers.
local function backlog_faults(shard, sums)
  local found, backlog = {}, read_hash(shard.prefix .. ":backlog")
  for _, tier in ipairs(BACKLOG_TIERS) do
    local noted = backlog[tier] or "0"
    backlog[tier] = nil
    if not is_integer(noted) or (sums and tonumber(noted) ~= sums[tier]) then
      table.insert(found, tier .. ", " .. string.sub(noted, 1, 50) .. ", " .. (sums and format_int(sums[tier]) or "?"))
    end
  end
  for other, noted in pairs(backlog) do
    table.insert(found, string.sub(other, 1, 50) .. ", " .. string.sub(noted, 1, 50) .. ", 0")
  end
  return found
end

local function check_queue(shard)
  local prefix = shard.prefix
  local faults, seen = check_flags(shard)
  seen.sums, seen.counters = count_messages(shard), find_invalid_counters(prefix .. ":stats")
  local function fault(word, detail) table.insert(faults, { word, detail }) end
  if shard.size.fence and not is_token(shard, shard.size.fence) then
    fault("bad-fence", string.sub(shard.size.fence, 1, 50))
  end
  local rate = redis.call("HGET", prefix .. ":rates", "")
  if rate and rate ~= "none" and not parse_rate(rate) then fault("bad-rate", string.sub(rate, 1, 50)) end
  for _, counter in ipairs(seen.counters) do fault("bad-counter", table.concat(counter, " ")) end
  for _, detail in ipairs(backlog_faults(shard, seen.sums)) do fault("wrong-backlog", detail) end
  if not seen.sums then fault("uncounted", "") end
  return faults, seen
end

--@define check_flags
-- check_flags: what is wrong with a queue's flags, see set_flag, and with the note of why it is
-- stopped. Returns the faults and what was seen.
--@include has_flag
--@include is_pause_record
local FLAGS = { "doomed", "moving", "rates", "stopped", "wide" }

-- Whether the text is made of flags alone, each once.
local function is_made_of_flags(text)
  local words, is_seen = {}, {}
  for word in string.gmatch(text, "%S+") do
    for _, known in ipairs(FLAGS) do
      if word == known and not is_seen[word] then words[#words + 1] = word end
    end
    is_seen[word] = true
  end
  return #words > 0 and table.concat(words, " ") == text
end

local function check_flags(shard)
  local prefix, faults = shard.prefix, {}
  local function size(name) return redis.call("HLEN", prefix .. ":" .. name) end
  local stop = redis.call("HGET", prefix .. ":meta", "stopped")
  local wanted = { doomed = size("doomed") > 0, rates = size("rates") > 0, wide = size("wide") > 0,
    moving = size("moving") > 0, stopped = stop and true or false }
  if redis.call("HEXISTS", prefix .. ":paused", "") == 1 and not is_made_of_flags(shard.flags) then
    table.insert(faults, { "wrong-flag", "'" .. string.sub(shard.flags, 1, 50) .. "'" })
  end
  for _, word in ipairs(FLAGS) do
    if wanted[word] ~= has_flag(shard, word) then table.insert(faults, { "wrong-flag", word }) end
  end
  if stop and not is_pause_record(stop, true) then table.insert(faults, { "bad-pause", string.sub(stop, 1, 50) }) end
  return faults, { flags = FLAGS, stop = stop }
end

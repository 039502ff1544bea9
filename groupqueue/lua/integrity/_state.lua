-- Read and validate stored state for the integrity checks.

--@define classify_key
-- Given a key name without the prefix, return its expected type and whether it must expire, or nil if the key
-- is unknown. For keys such as `lock:<group>`, also return the family and suffix.
-- Every key is listed here, including `wake:high` from earlier versions. Locks must expire too, but
-- check_group verifies that.
local KEY_TYPES = {
  prio = "hash", attempts = "hash", failures = "hash", outages = "hash", errors = "hash",
  unhandled = "hash", details = "hash", holders = "hash", paused = "hash", doomed = "hash",
  wide = "hash", rates = "hash", backlog = "hash", stats = "hash", meta = "hash", ["ready:0"] = "zset",
  ["ready:1"] = "zset", ["ready:2"] = "zset", ["ready:3"] = "zset", ["ready:4"] = "zset",
  scheduled = "zset", ["scheduled:data"] = "hash", ["scheduled:held"] = "hash",
  ["scheduled:dedup"] = "hash", dead = "stream", log = "stream", fence = "string", clock = "string",
  deep = "zset", wake = "list", ["wake:high"] = "list", workers = "zset", jobs = "zset",
  layout = "string", leaving = "zset", moving = "hash", move = "hash", parcel = "list", snoozed = "zset",
  history = "zset", ["history:state"] = "string", watched = "string", ["workers:lost"] = "zset",
  durable = "string",
}
local KEY_FAMILIES = { -- {type, must expire}
  q = { "list", false }, places = { "zset", false }, lock = { "string", false }, batch = { "string", true },
  tat = { "string", true }, dedup = { "string", true }, publisher = { "string", true },
  redriven = { "string", true }, turn = { "string", true }, worker = { "hash", true }, stats = { "hash", true },
  work = { "hash", true }, job = { "hash", true }, followed = { "hash", true }, result = { "list", true },
  schedule = { "hash", true }, belongings = { "zset", false }, blame = { "string", true },
  gathering = { "string", true }, windows = { "zset", true }, sweep = { "string", true },
  receipt = { "string", true }, relay = { "string", true }, relayed = { "zset", false },
  kept = { "hash", false }, changes = { "list", false }, restoring = { "hash", false }, marker = { "string", true },
  restored = { "hash", false }, removed = { "string", true }, resumed = { "string", true },
  task = { "hash", true },
}

local function classify_key(name)
  if name == "clock" or name == "watched" or name == "history:state" then return "string", true, name end
  if name == "deep" or name == "history" or name == "workers:lost" then return "zset", true, name end
  if name == "quarantine" or name == "tasks" then return "zset", true, name end
  if name == "links" then return "list", true, name end
  if name == "snoozed:logged" then return "string", true, name end
  if KEY_TYPES[name] then return KEY_TYPES[name], false end
  local family, suffix = string.match(name, "^(%a+):(.*)$")
  local kind = KEY_FAMILIES[family]
  if not kind or (suffix == "" and family ~= "tat") then return nil end
  if (family == "stats" or family == "work") and string.find(suffix, "%D") then return nil end
  return kind[1], kind[2], family, suffix
end

--@define read_group_state
-- Read all of a group's state. Return nil if its list or lock has the wrong type, which `survey` reports.
--@include try_read
--@include get_parent_group
local READY_TIERS = { "4", "3", "2", "1", "0" }

local function read_group_state(shard, group)
  local prefix = shard.prefix
  local function field(name) return redis.call("HGET", prefix .. ":" .. name, group) or nil end
  local lock, list = prefix .. ":lock:" .. group, prefix .. ":q:" .. group
  local kind, depth = redis.call("TYPE", lock).ok, try_read("LLEN", list)
  if not depth or (kind ~= "string" and kind ~= "none") then return nil end
  local state = { group = group, depth = depth, left_ms = redis.call("PTTL", lock), ready_entries = {},
    token = kind == "string" and redis.call("GET", lock) or nil,
    tier = field("prio"), attempts = field("attempts"), failures = field("failures"),
    outages = field("outages"), errors = field("errors"), unhandled = field("unhandled"), details = field("details"),
    holder = field("holders"), paused = field("paused"),
    doomed = field("doomed"), rate = field("rates"), is_leased = kind == "string" }
  for _, tier in ipairs(READY_TIERS) do
    local due = redis.call("ZSCORE", prefix .. ":ready:" .. tier, group)
    if due then table.insert(state.ready_entries, { tier = tier, due = due }) end
  end
  local head = depth > 0 and string.sub(redis.call("LINDEX", list, 0), 1, ID_LENGTH)
  if head and redis.call("HEXISTS", prefix .. ":scheduled:held", head) == 1 then
    state.holds_until = tonumber(redis.call("ZSCORE", prefix .. ":scheduled", head) or "0")
  end
  state.width, state.parent = field("wide"), get_parent_group(group)
  state.started = try_read("ZCARD", prefix .. ":places:" .. group) or 0
  state.has_slots = state.parent and try_read("ZCARD", prefix .. ":places:" .. state.parent) ~= false
  state.slot = state.has_slots and redis.call("ZSCORE", prefix .. ":places:" .. state.parent, group) or nil
  state.is_rate_limited = redis.call("EXISTS", prefix .. ":tat:" .. (state.parent or group)) == 1
  return state
end

--@define count_messages
-- Return the message count per tier, or nil if there are more than 10,000 groups. Scan both `prio` and the
-- ready sets, because a group may be missing from either.
--@include format_int
--@include try_read
local MAX_GROUPS_COUNTED = 10000
local COUNTED_TIERS = { "0", "1", "2", "3", "4" }

local function count_messages(shard)
  local prefix, sums, is_counted, groups = shard.prefix, {}, {}, 0
  for _, tier in ipairs(COUNTED_TIERS) do
    sums[tier], groups = 0, groups + shard.size["ready:" .. tier]
  end
  if math.max(groups, shard.size.prio) > MAX_GROUPS_COUNTED then return nil end
  local function add(group, tier)
    if is_counted[group] or not sums[tier] then return end
    is_counted[group] = true
    sums[tier] = sums[tier] + (try_read("LLEN", prefix .. ":q:" .. group) or 0)
  end
  local cursor = "0"
  repeat
    local page = redis.call("HSCAN", prefix .. ":prio", cursor, "COUNT", "1000")
    cursor = page[1]
    for index = 1, #page[2], 2 do add(page[2][index], page[2][index + 1]) end
  until cursor == "0"
  for _, tier in ipairs(COUNTED_TIERS) do
    for start = 0, shard.size["ready:" .. tier] - 1, 1000 do
      local members = redis.call("ZRANGE", prefix .. ":ready:" .. tier, format_int(start), format_int(start + 999))
      for _, group in ipairs(members) do add(group, tier) end
    end
  end
  return sums
end

--@define get_expected_slot
-- Return the slot state that a subgroup should have in `places:<group>`; see offer_slot.
--@include get_paused_topic
local SLOT_TOLERANCE_MS = 1000
local SLOT_WAIT_MS = 60000 -- See acquire_slot.

local function get_expected_slot(shard, state)
  if state.is_leased then return "1" end
  if state.paused then return "3" end
  local slot = string.match(state.slot or "", "^[012]$") or "0"
  -- A subgroup whose lease has expired or disappeared keeps its slot until the next claim. A rate limit can
  -- defer any subgroup.
  local due = state.ready_entries[1] and tonumber(state.ready_entries[1].due) or 0
  local latest = shard.now_ms + SLOT_TOLERANCE_MS + (slot == "2" and SLOT_WAIT_MS or 0)
  if due <= latest or state.is_rate_limited or state.holder then return slot end
  -- So does one that waits for a paused topic, and a quarantined one, whose name ends in its message's id.
  if get_paused_topic(state.unhandled or "") then return slot end
  local member = string.sub(state.group, -ID_LENGTH) .. state.group
  return type(redis.pcall("ZSCORE", shard.prefix .. ":quarantine", member)) == "string" and slot or "0"
end

--@define find_invalid_counters
-- Return the fields of a counter hash that are not non-negative integers, as {{name, value}, …}.
--@include is_integer
--@include read_hash
local function find_invalid_counters(key)
  local invalid = {}
  for counter, value in pairs(read_hash(key)) do
    if not is_integer(value) or string.sub(value, 1, 1) == "-" then
      table.insert(invalid, { counter, value })
    end
  end
  return invalid
end

--@define find_invalid_value
-- Return a key's truncated value if it is malformed, otherwise nil. `name` excludes the prefix, and `family`
-- comes from classify_key.
--@include try_read
local VALUE_FORMATS = { -- {maximum length, pattern, …}
  batch = { 40, "^[1-9]%d* %d+$", "^%-[1-9]%d*$" }, tat = { 40, "^%d+ %d+$" }, publisher = { 17, "^%d+$" },
  gathering = { 60, "^%x+ %d+ %d+$" }, sweep = { 30, "^%d+ %d+$" }, blame = { 128, "^.* %d+ %S+$" },
  turn = { 17, "^%d+$" }, clock = { 80, "^%d+ %d+ [0-4] %d+ %d+$" },
  dedup = { 1000, "^" .. string.rep("%x", ID_LENGTH) },
}
local MAX_AHEAD_US = 3660 * 86400000000 -- The longest valid refill time; see parse_rate.

local function find_invalid_value(shard, name, family)
  local format = VALUE_FORMATS[family]
  local value = format and try_read("GET", shard.prefix .. ":" .. name)
  if not value then return nil end
  for index = 2, #value <= format[1] and #format or 1 do
    if string.find(value, format[index])
      and (family ~= "tat" or tonumber(string.match(value, "^%d+")) < shard.now_us + MAX_AHEAD_US) then
      return nil
    end
  end
  return string.sub(value, 1, 50)
end

--@define is_valid_due_time
-- Return whether a score is a plausible due time for a group. A holding head can be due at any time, but no
-- backoff or rate limit lasts 100 years.
--@include is_timestamp
local MAX_PAUSE_MS = 100 * 366 * 86400000

local function is_valid_due_time(shard, state, score)
  -- retry_head steps 1 µs ahead of the first group, whose score may be 0.
  if (tonumber(score) or 0) < 0 then return tonumber(score) > -1 end
  return is_timestamp(score, not state.holds_until and shard.now_ms + MAX_PAUSE_MS or nil)
end

--@define is_in_window
-- Return whether a message is in its group's list, or nil if it may be beyond the window that was read.
--@include read_window
local function is_in_window(shard, group, id)
  local headers, is_complete = read_window(shard, group)
  for _, header in ipairs(headers) do
    if string.sub(header, 1, ID_LENGTH) == id then return true end
  end
  if is_complete then return false end
  return nil
end

--@define is_pause_record
-- Return whether a string is a valid record: "paused <ms> <reason>", "halted <ms> <reason>" or, for a stopped
-- queue, "<ms> <reason>".
--@include is_integer
local function is_pause_record(text, is_queue)
  local kind, since = string.match(is_queue and "paused " .. text or text, "^(%a+) (%d+) ")
  return (kind == "paused" or kind == "halted") and is_integer(since)
end

--@define has_valid_header
-- Return whether an element starts with a valid id, publish time and expiry time.
local function has_valid_header(element)
  return string.find(string.sub(element, 1, ID_LENGTH), "^[%da-f]+$") ~= nil and #element >= HEADER_LENGTH
    and string.find(string.sub(element, PUBLISHED_START, HEADER_LENGTH), "%D") == nil
end

-- Read and validate stored state for the integrity checks.

-- The reply of PTTL for a key that exists but has no expiry.
--@const PTTL_NEVER_EXPIRES -1

--@define classify_key
-- Given a key name without the prefix, return {type, must_expire, family} and a suffix, or nil if the key is unknown.
-- Only keys such as `lock:<group>` have a family ("lock") and a suffix (the group).
-- Every key is listed here, including `wake:high` from earlier versions.

-- The keys with fixed names that `survey` checks for the source "own". If one of them has the wrong type, the audit
-- skips all groups and nothing is repaired.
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
-- The other keys with fixed names, which `survey` finds by scanning. A wrong type is reported, but doesn't stop the
-- audit or a repair.
local OTHER_KEY_TYPES = {
  quarantine = "zset", tasks = "zset", links = "list", ["snoozed:logged"] = "string", expiries = "zset", slow = "hash",
}
local EXPIRING_KEYS = {
  clock = true, watched = true, deep = true, history = true, ["history:state"] = true, ["workers:lost"] = true,
  quarantine = true, tasks = true, links = true, ["snoozed:logged"] = true, expiries = true, slow = true,
}
local EXPIRING_FAMILY_TYPES = {
  batch = "string", tat = "string", dedup = "string", publisher = "string", redriven = "string", turn = "string",
  blame = "string", gathering = "string", sweep = "string", receipt = "string", relay = "string", marker = "string",
  removed = "string", resumed = "string", streak = "string", retried = "string",
  worker = "hash", stats = "hash", work = "hash", job = "hash", followed = "hash", schedule = "hash", task = "hash",
  result = "list", windows = "zset", retries = "zset",
}
local OTHER_FAMILY_TYPES = {
  q = "list", changes = "list", places = "zset", belongings = "zset", relayed = "zset",
  kept = "hash", restoring = "hash", restored = "hash",
  lock = "string", -- Locks must expire too, but check_group verifies that.
}
local known_families = {} -- A cache, because a scan classifies many keys of the same family.

local function describe_family(family)
  local family_type = EXPIRING_FAMILY_TYPES[family] or OTHER_FAMILY_TYPES[family]
  if not family_type then return nil end
  return { type = family_type, must_expire = EXPIRING_FAMILY_TYPES[family] ~= nil, family = family }
end

local function classify_key(name)
  local fixed_type = KEY_TYPES[name] or OTHER_KEY_TYPES[name]
  if fixed_type then return { type = fixed_type, must_expire = EXPIRING_KEYS[name] } end

  local family, suffix = string.match(name, "^(%a+):(.*)$")
  if not family then return nil end
  if suffix == "" and family ~= "tat" then return nil end -- Only the queue-wide rate limiter has an empty suffix.
  local is_per_minute = family == "stats" or family == "work"
  if is_per_minute and not string.find(suffix, "^%d+$") then return nil end
  if not known_families[family] then known_families[family] = describe_family(family) end
  return known_families[family], suffix
end

--@define read_group_state
-- Read all of a group's state. Return nil if its list or lock has the wrong type, which `survey` reports. Besides the
-- group's entries in the shard's hashes, which may be corrupt or nil, the state has:
--   depth                      the length of the group's list
--   is_leased, token, left_ms  whether the lock exists, its value and its PTTL
--   tier                       `stored_tier`, if that is valid
--   is_halted                  whether `paused` is a halt
--   ready_entries              {{tier, due}, …} for each ready set that has the group, highest tier first
--   due                        the score in the first of those entries, as a string
--   holds_until                when the head is due, if it is a holding message
--   is_rate_limited            whether a rate limit may have postponed the group
--   subgroup_count             the number of the group's own subgroups
--   parent                     for a subgroup, its concurrent group
--   is_slot_readable, slot     for a subgroup, whether `places:<parent>` has the right type, and its score there
--@include try_read
--@include get_parent_group
local READY_TIERS = { "4", "3", "2", "1", "0" }

local function read_hash_entries(prefix, group)
  local function field(hash) return redis.call("HGET", prefix .. ":" .. hash, group) or nil end
  return {
    stored_tier = field("prio"),
    attempts = field("attempts"),
    failures = field("failures"),
    outages = field("outages"),
    errors = field("errors"),
    unhandled = field("unhandled"),
    details = field("details"),
    holder = field("holders"),
    paused = field("paused"),
    cascade = field("doomed"),
    rate = field("rates"),
    width = field("wide"),
  }
end

local function read_ready_entries(prefix, group)
  local entries = {}
  for _, tier in ipairs(READY_TIERS) do
    local due = redis.call("ZSCORE", prefix .. ":ready:" .. tier, group)
    if due then table.insert(entries, { tier = tier, due = due }) end
  end
  return entries
end

-- Return when the head of a non-empty group is due, or nil if it isn't a holding message.
local function read_holds_until(prefix, group)
  local head = redis.call("LINDEX", prefix .. ":q:" .. group, 0)
  local id = string.sub(head, 1, ID_LENGTH)
  if redis.call("HEXISTS", prefix .. ":scheduled:held", id) == 0 then return nil end
  return tonumber(redis.call("ZSCORE", prefix .. ":scheduled", id) or "0")
end

local function read_group_state(shard, group)
  local prefix = shard.prefix
  local lock_key = prefix .. ":lock:" .. group
  local lock_type = redis.call("TYPE", lock_key).ok
  if lock_type ~= "string" and lock_type ~= "none" then return nil end
  local depth = try_read("LLEN", prefix .. ":q:" .. group)
  if not depth then return nil end

  local state = read_hash_entries(prefix, group)
  state.group = group
  state.depth = depth
  state.tier = string.match(state.stored_tier or "", "^[0-4]$")
  state.is_halted = string.find(state.paused or "", "^halted") ~= nil

  state.is_leased = lock_type == "string"
  state.left_ms = redis.call("PTTL", lock_key)
  if state.is_leased then state.token = redis.call("GET", lock_key) end

  state.ready_entries = read_ready_entries(prefix, group)
  if #state.ready_entries > 0 then state.due = state.ready_entries[1].due end
  if depth > 0 then state.holds_until = read_holds_until(prefix, group) end

  state.subgroup_count = try_read("ZCARD", prefix .. ":places:" .. group) or 0
  state.parent = get_parent_group(group)
  if state.parent and try_read("ZCARD", prefix .. ":places:" .. state.parent) then
    state.is_slot_readable = true
    state.slot = redis.call("ZSCORE", prefix .. ":places:" .. state.parent, group) or nil
  end
  -- `tat:<group>` is the rate limiter's state. A subgroup shares its parent's limit.
  state.is_rate_limited = redis.call("EXISTS", prefix .. ":tat:" .. (state.parent or group)) == 1
  return state
end

--@define count_messages
-- Return the message count per tier, or nil if there are more than 10,000 groups. Scan both `prio` and the
-- ready sets, because a group may be missing from either.
--@include format_int
--@include try_read
local MAX_GROUPS_COUNTED = 10000
local COUNTED_PAGE_SIZE = 1000
local COUNTED_TIERS = { "0", "1", "2", "3", "4" }

local function count_messages(shard)
  local prefix = shard.prefix
  local counts = {}
  local ready_groups = 0
  for _, tier in ipairs(COUNTED_TIERS) do
    counts[tier] = 0
    ready_groups = ready_groups + shard.size["ready:" .. tier]
  end
  if math.max(ready_groups, shard.size.prio) > MAX_GROUPS_COUNTED then return nil end

  -- Each group counts once, for the first valid tier in which it is found.
  local is_counted = {}
  local function count_group(group, tier)
    if is_counted[group] then return end
    if not counts[tier] then return end -- The tier is invalid.
    is_counted[group] = true
    counts[tier] = counts[tier] + (try_read("LLEN", prefix .. ":q:" .. group) or 0)
  end

  local cursor = "0"
  repeat
    local entries
    cursor, entries = unpack(redis.call("HSCAN", prefix .. ":prio", cursor, "COUNT", format_int(COUNTED_PAGE_SIZE)))
    for index = 1, #entries, 2 do count_group(entries[index], entries[index + 1]) end
  until cursor == "0"
  for _, tier in ipairs(COUNTED_TIERS) do
    for start = 0, shard.size["ready:" .. tier] - 1, COUNTED_PAGE_SIZE do
      local stop = start + COUNTED_PAGE_SIZE - 1
      local groups = redis.call("ZRANGE", prefix .. ":ready:" .. tier, format_int(start), format_int(stop))
      for _, group in ipairs(groups) do count_group(group, tier) end
    end
  end
  return counts
end

--@define get_expected_slot
-- Return the slot state that a subgroup should have in `places:<group>`: SLOT_IN_FLIGHT if it occupies one of its
-- concurrent group's slots, SLOT_WAITING if it waits for one, SLOT_HALTED, or else SLOT_NONE.
--@include get_paused_topic
--@include is_in_quarantine
local SLOT_TOLERANCE_MS = 1000
local SLOT_WAIT_MS = 60000 -- How long acquire_slot parks a subgroup that finds no free slot.

-- Return whether an unleased subgroup has a reason to hold a slot or to wait for one. A backoff is no such reason.
local function may_need_slot(shard, state)
  local latest_due_ms = shard.now_ms + SLOT_TOLERANCE_MS
  -- A subgroup that waits for a slot is parked until its next check.
  if state.slot == SLOT_WAITING then latest_due_ms = latest_due_ms + SLOT_WAIT_MS end
  if (tonumber(state.due) or 0) <= latest_due_ms then return true end
  if state.is_rate_limited then return true end -- A rate limit can defer a subgroup in any slot state.
  if state.holder then return true end -- A lease that has expired or disappeared keeps its slot until the next claim.
  -- A subgroup also keeps its slot while it waits for a paused topic or for an isolation process.
  if get_paused_topic(state.unhandled or "") then return true end
  local id = string.sub(state.group, -ID_LENGTH)
  return is_in_quarantine(shard, state.group, id)
end

local function get_expected_slot(shard, state)
  if state.is_leased then return SLOT_IN_FLIGHT end
  if state.paused then return SLOT_HALTED end
  -- Otherwise, several states can be right, so accept the stored state if it is plausible.
  local has_or_awaits_slot = state.slot == SLOT_IN_FLIGHT or state.slot == SLOT_WAITING
  if has_or_awaits_slot and may_need_slot(shard, state) then return state.slot end
  return SLOT_NONE
end

--@define find_invalid_counters
-- Return the fields of a counter hash that are not non-negative integers, as {{name, value}, …}.
--@include is_integer
--@include read_hash
local function find_invalid_counters(key)
  local invalid = {}
  for name, value in pairs(read_hash(key)) do
    if not is_integer(value) or tonumber(value) < 0 then table.insert(invalid, { name = name, value = value }) end
  end
  return invalid
end

--@define find_invalid_value
-- Return a key's truncated value if it is malformed, otherwise nil. `name` excludes the prefix, and `family`
-- comes from classify_key.
--@include try_read
-- By family, or by name for a key without a family. A value must match one of the patterns.
-- The table of keys in README.md says what the values mean.
local VALUE_FORMATS = {
  batch = { max_length = 40, patterns = { "^[1-9]%d* %d+$", "^%-[1-9]%d*$" } },
  blame = { max_length = 128, patterns = { "^.* %d+ %S+$" } },
  clock = { max_length = 80, patterns = { "^%d+ %d+ [0-4] %d+ %d+$" } },
  dedup = { max_length = 1000, patterns = { "^" .. string.rep("%x", ID_LENGTH) } },
  gathering = { max_length = 60, patterns = { "^%x+ %d+ %d+$" } },
  publisher = { max_length = 17, patterns = { "^%d+$" } },
  sweep = { max_length = 30, patterns = { "^%d+ %d+$" } },
  tat = { max_length = 40, patterns = { "^%d+ %d+$" } },
  turn = { max_length = 17, patterns = { "^%d+$" } },
}
local MAX_AHEAD_US = 3660 * 86400000000 -- The longest valid refill time; see parse_rate.

local function matches_format(value, format)
  if #value > format.max_length then return false end
  for _, pattern in ipairs(format.patterns) do
    if string.find(value, pattern) then return true end
  end
  return false
end

local function find_invalid_value(shard, name, family)
  local format = VALUE_FORMATS[family or name]
  if not format then return nil end
  local value = try_read("GET", shard.prefix .. ":" .. name)
  if not value then return nil end
  local is_valid = matches_format(value, format)
  if is_valid and family == "tat" then
    -- A rate limiter's arrival time must also be plausible.
    local arrival_us = tonumber(string.match(value, "^%d+"))
    is_valid = arrival_us < shard.now_us + MAX_AHEAD_US
  end
  if is_valid then return nil end
  return string.sub(value, 1, MAX_FAULT_DETAIL)
end

--@define is_valid_due_time
-- Return whether a score is a plausible due time for a group. A holding head can be due at any time, but no
-- backoff or rate limit lasts 100 years.
--@include is_timestamp
local MAX_PAUSE_MS = 100 * 366 * 86400000

local function is_valid_due_time(shard, state, score)
  local due_ms = tonumber(score)
  -- A score can be slightly negative: retry_head steps 1 µs ahead of the first group, whose score may be 0.
  if due_ms and due_ms < 0 then return due_ms > -1 end
  if state.holds_until then return is_timestamp(score) end
  return is_timestamp(score, shard.now_ms + MAX_PAUSE_MS)
end

--@define find_in_window
-- Return whether a message is "present" in its group's list or "absent", or "unknown" if it may be beyond the
-- messages that read_window returns.
--@include read_window
local function find_in_window(shard, group, id)
  local headers, is_complete = read_window(shard, group)
  for _, header in ipairs(headers) do
    if string.sub(header, 1, ID_LENGTH) == id then return "present" end
  end
  return is_complete and "absent" or "unknown"
end

--@define is_pause_record
-- Return whether a string has the form "paused <ms> <reason>" or "halted <ms> <reason>".
--@include is_integer
local function is_pause_record(text)
  local kind, since_ms = string.match(text, "^(%a+) (%d+) ")
  return (kind == "paused" or kind == "halted") and is_integer(since_ms)
end

--@define is_rate_override
-- Return whether a string is a valid entry of `rates`.
--@include parse_rate
local function is_rate_override(text)
  return text == "none" or parse_rate(text) ~= nil
end

--@define split_scheduled_data
-- Split a value of `scheduled:data` into {tier, group, element}. Return nil if it doesn't start as it should: with "M",
-- the tier, four digits for the width and four for the length of the group's name; see encode_scheduled.
local function split_scheduled_data(data)
  local header, tier, group_length = string.match(data, "^(M([0-4])%d%d%d%d(%d%d%d%d))")
  if not header then return nil end
  local group_end = #header + tonumber(group_length)
  return { tier = tier, group = string.sub(data, #header + 1, group_end), element = string.sub(data, group_end + 1) }
end

--@define has_valid_header
-- Return whether an element starts with a valid id, publish time and expiry time.
local function has_valid_header(element)
  if #element < HEADER_LENGTH then return false end
  local id = string.sub(element, 1, ID_LENGTH)
  local timestamps = string.sub(element, PUBLISHED_START, HEADER_LENGTH)
  return string.find(id, "^[%da-f]+$") ~= nil and string.find(timestamps, "^%d+$") ~= nil
end

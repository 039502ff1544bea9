-- Read and validate stored state for the integrity checks.

--@define classify_key
-- classify_key: what a key of the shard is, given its name without the prefix. Returns its type and
-- whether it must expire. Of `lock:<group>` and the like, also the part before the colon and the one
-- behind it. Returns nil for a key that is not ours.
-- Each key has its row here, `wake:high` too, which release 0.1 has left behind. A lock must expire too, but check_group judges that.
local KEY_TYPES = {
  prio = "hash", attempts = "hash", failures = "hash", outages = "hash", errors = "hash", unhandled = "hash", details = "hash", holders = "hash",
  paused = "hash", doomed = "hash", wide = "hash", rates = "hash", backlog = "hash", stats = "hash", meta = "hash",
  ["ready:0"] = "zset", ["ready:1"] = "zset", ["ready:2"] = "zset", ["ready:3"] = "zset",
  ["ready:4"] = "zset", scheduled = "zset", ["scheduled:data"] = "hash",
  ["scheduled:held"] = "hash", ["scheduled:dedup"] = "hash",
  dead = "stream", log = "stream", fence = "string", clock = "string", deep = "zset", wake = "list", ["wake:high"] = "list",
  workers = "zset", jobs = "zset", layout = "string", leaving = "zset", moving = "hash", move = "hash", parcel = "list",
}
local KEY_TYPES_PER = { -- {type, must expire}
  q = { "list", false }, places = { "zset", false }, lock = { "string", false }, batch = { "string", true },
  tat = { "string", true }, dedup = { "string", true }, publisher = { "string", true },
  redriven = { "string", true }, turn = { "string", true }, worker = { "hash", true }, stats = { "hash", true },
  work = { "hash", true }, job = { "hash", true }, followed = { "hash", true }, result = { "list", true },
  schedule = { "hash", true }, belongings = { "zset", false },
  relay = { "string", true }, relayed = { "zset", false },
}

local function classify_key(name)
  if name == "clock" then return "string", true, name end
  if name == "deep" then return "zset", true, name end
  if KEY_TYPES[name] then return KEY_TYPES[name], false end
  local per, which = string.match(name, "^(%a+):(.*)$")
  local kind = KEY_TYPES_PER[per]
  if not kind or (which == "" and per ~= "tat") then return nil end
  if (per == "stats" or per == "work") and string.find(which, "%D") then return nil end
  return kind[1], kind[2], per, which
end

--@define read_group_state
-- read_group_state: read all records of one group, for judging it. Returns nil when its list or its lock is
-- of another type, which `survey` reports.
--@include try_read
--@include get_parent_group
local READY_TIERS = { "4", "3", "2", "1", "0" }

local function read_group_state(shard, group)
  local prefix = shard.prefix
  local function field(name) return redis.call("HGET", prefix .. ":" .. name, group) or nil end
  local lock, list = prefix .. ":lock:" .. group, prefix .. ":q:" .. group
  local kind, depth = redis.call("TYPE", lock).ok, try_read("LLEN", list)
  if not depth or (kind ~= "string" and kind ~= "none") then return nil end
  local seen = { group = group, depth = depth, left_ms = redis.call("PTTL", lock), stands = {},
    token = kind == "string" and redis.call("GET", lock) or nil,
    tier = field("prio"), attempts = field("attempts"), failures = field("failures"),
    outages = field("outages"), errors = field("errors"), unhandled = field("unhandled"), details = field("details"),
    holder = field("holders"), paused = field("paused"),
    doomed = field("doomed"), rate = field("rates"), is_leased = kind == "string" }
  for _, tier in ipairs(READY_TIERS) do
    local due = redis.call("ZSCORE", prefix .. ":ready:" .. tier, group)
    if due then table.insert(seen.stands, { tier = tier, due = due }) end
  end
  local head = depth > 0 and string.sub(redis.call("LINDEX", list, 0), 1, 32)
  if head and redis.call("HEXISTS", prefix .. ":scheduled:held", head) == 1 then
    seen.held_until = tonumber(redis.call("ZSCORE", prefix .. ":scheduled", head) or "0")
  end
  seen.width, seen.wide = field("wide"), get_parent_group(group)
  seen.started = try_read("ZCARD", prefix .. ":places:" .. group) or 0
  seen.has_lanes = seen.wide and try_read("ZCARD", prefix .. ":places:" .. seen.wide) ~= false
  seen.lane = seen.has_lanes and redis.call("ZSCORE", prefix .. ":places:" .. seen.wide, group) or nil
  seen.is_rated = redis.call("EXISTS", prefix .. ":tat:" .. (seen.wide or group)) == 1
  return seen
end

--@define count_messages
-- count_messages: how many messages the groups of each tier have, by tier; nil when there are more
-- than 10,000 groups. Groups are looked for in `prio` and in the ready sets, as one of them may have
-- lost a group.
--@include format_int
--@include try_read
local MAX_GROUPS_COUNTED = 10000
local COUNTED_TIERS = { "0", "1", "2", "3", "4" }

local function count_messages(shard)
  local prefix, sums, is_added, groups = shard.prefix, {}, {}, 0
  for _, tier in ipairs(COUNTED_TIERS) do
    sums[tier], groups = 0, groups + shard.size["ready:" .. tier]
  end
  if math.max(groups, shard.size.prio) > MAX_GROUPS_COUNTED then return nil end
  local function add(group, tier)
    if is_added[group] or not sums[tier] then return end
    is_added[group] = true
    sums[tier] = sums[tier] + (try_read("LLEN", prefix .. ":q:" .. group) or 0)
  end
  local cursor = "0"
  repeat
    local page = redis.call("HSCAN", prefix .. ":prio", cursor, "COUNT", "1000")
    cursor = page[1]
    for index = 1, #page[2], 2 do add(page[2][index], page[2][index + 1]) end
  until cursor == "0"
  for _, tier in ipairs(COUNTED_TIERS) do
    for from = 0, shard.size["ready:" .. tier] - 1, 1000 do
      local found = redis.call("ZRANGE", prefix .. ":ready:" .. tier, format_int(from), format_int(from + 999))
      for _, group in ipairs(found) do add(group, tier) end
    end
  end
  return sums
end

--@define get_expected_slot
-- get_expected_slot: what `places:<group>` should say of a started message, given what read_group_state saw of
-- it; see offer_slot for the values.
local SOON_MS = 1000
local WAITS_MS = 60000 -- for a lane, see acquire_slot

local function get_expected_slot(shard, seen)
  if seen.is_leased then return "1" end
  if seen.paused then return "3" end
  local lane = string.match(seen.lane or "", "^[012]$") or "0"
  -- A message whose lease ran out or is gone keeps its lane until a claim looks at it. A rate may
  -- put off any message.
  local due = seen.stands[1] and tonumber(seen.stands[1].due) or 0
  local latest = shard.now_ms + SOON_MS + (lane == "2" and WAITS_MS or 0)
  return (due > latest and not seen.is_rated and not seen.holder) and "0" or lane
end

--@define find_invalid_counters
-- find_invalid_counters: the fields of a hash of counters that are no counts, as {{name, value}, …}.
--@include is_integer
--@include read_hash
local function find_invalid_counters(key)
  local bad = {}
  for counter, value in pairs(read_hash(key)) do
    if not is_integer(value) or string.sub(value, 1, 1) == "-" then
      table.insert(bad, { counter, value })
    end
  end
  return bad
end

--@define find_invalid_value
-- find_invalid_value: the value of a key if scripts could not use it, shortened; nil if it is sound.
-- Takes the key's name without the prefix, and `per` as classify_key returns it.
--@include try_read
local SOUND_VALUES = { -- {longest, pattern, …}
  batch = { 40, "^[1-9]%d* %d+$", "^%-[1-9]%d*$" }, tat = { 40, "^%d+ %d+$" }, publisher = { 17, "^%d+$" },
  turn = { 17, "^%d+$" }, clock = { 80, "^%d+ %d+ [0-4] %d+ %d+$" }, dedup = { 1000, "^" .. string.rep("%x", 32) },
}
local MAX_AHEAD_US = 3660 * 86400000000 -- no rate takes longer

local function find_invalid_value(shard, name, per)
  local sound = SOUND_VALUES[per]
  local value = sound and try_read("GET", shard.prefix .. ":" .. name)
  if not value then return nil end
  for index = 2, #value <= sound[1] and #sound or 1 do
    if string.find(value, sound[index])
      and (per ~= "tat" or tonumber(string.match(value, "^%d+")) < shard.now_us + MAX_AHEAD_US) then
      return nil
    end
  end
  return string.sub(value, 1, 50)
end

--@define is_valid_due_time
-- is_valid_due_time: whether a score is one at which a group can be due, given what read_group_state saw of it.
-- A head with `hold` may be due at any moment; no backoff and no rate takes 100 years.
--@include is_timestamp
local MAX_PAUSE_MS = 100 * 366 * 86400000

local function is_valid_due_time(shard, seen, format_score)
  return is_timestamp(format_score, not seen.held_until and shard.now_ms + MAX_PAUSE_MS or nil)
end

--@define is_in_window
-- is_in_window: whether a message is in its group's list: true, false, or nil when it is not among
-- those that were read and the group has more.
--@include read_window
local function is_in_window(shard, group, id)
  local heads, is_whole = read_window(shard, group)
  for _, head in ipairs(heads) do
    if string.sub(head, 1, 32) == id then return true end
  end
  if is_whole then return false end
  return nil
end

--@define is_pause_record
-- is_pause_record: whether a text is a sound note of a pause or halt: `paused <ms> <why>` or
-- `halted <ms> <reason>`; of a stopped queue only `<ms> <why>`.
--@include is_integer
local function is_pause_record(text, is_of_queue)
  local kind, since = string.match(is_of_queue and "paused " .. text or text, "^(%a+) (%d+) ")
  return (kind == "paused" or kind == "halted") and is_integer(since)
end

--@define has_valid_header
-- has_valid_header: whether an element begins as a message does: id, published, expiry.
local function has_valid_header(element)
  return string.find(string.sub(element, 1, 32), "^[%da-f]+$") ~= nil and #element >= 58
    and string.find(string.sub(element, 33, 58), "%D") == nil
end

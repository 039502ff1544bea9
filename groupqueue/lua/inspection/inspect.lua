-- inspect: read an overview of the shard for operators: tiers, groups worth a look, workers.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] limit   integer  groups shown per list, 1..200
-- ARGV[2] workers  integer  how many are listed, 0..200, the longest silent first
-- Reply {name, value, …} of now_ms, tiers, waiting, leased, parked, held (groups), workers, counters,
--   leases_seen, halted (how many groups, up to held_cursor, where `rank` goes on counting), dead_letters (how
--   many), stopped (ms and reason, or ""), rate (of the queue, or ""), queue_free_us (the moment from which its
--   rate lets a message go, or ""), unhandled (topics that no worker had a handler for), last_token (or ""),
--   worker_count (in the registry), workers_alive (heard of within three heartbeats)
--   tier    {name, value, …} of tier, groups, due, leased, held (and not leased), messages, wait_ms
--   group   {name, value, …}, see describe_group in inspection/_rows.lua
--   worker  {name, value, …} of id, seen_ms, fields {field, value, …}
--   topic   {name, value, …} of topic, groups (parked for it), since_ms (of the first one)
-- Invariants: nothing is written. At most 2,000 leases, 2,000 held groups, 10,000 groups without a handler and,
-- per tier, 100 groups that arrived in front are looked at, so that the cost does not grow with the number
-- of groups.
--@include open_shard
--@include read
--@include try_read
--@include describe_group
--@include has_flag
--@include get_next_allowed_us
--@include flatten
--@include get_tier
--@lazy get_unhandled_topics
local MAX_SEEN, MAX_IN_FRONT, SILENT_MS = 2000, 100, 15000
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "backlog", "stats", "workers", "dead", "scheduled", "unhandled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, limit = shard.prefix, tonumber(ARGV[1])
local now = string.format("%.3f", shard.now)
local TIER_NAMES = { [0] = "0", "1", "2", "3", "4" }

-- Leases first: how many per tier, and the rows of those that have run longest.
local leased, leased_held, is_leased, rows, cursor, seen = {}, {}, {}, {}, "0", 0
repeat
  local page = redis.call("HSCAN", prefix .. ":holders", cursor, "COUNT", "500")
  cursor = page[1]
  for index = 1, #page[2], 2 do
    local group = page[2][index]
    local token = read("GET", prefix .. ":lock:" .. group)
    seen = seen + 1
    if token then
      local tier = get_tier(shard, group)
      local due = redis.call("ZSCORE", prefix .. ":ready:" .. tier, group) or ""
      leased[tier] = (leased[tier] or 0) + 1
      is_leased[group] = true
      if due == "inf" then leased_held[tier] = (leased_held[tier] or 0) + 1 end
      table.insert(rows, { tonumber(token) or 0, group, tier, due })
    end
  end
until cursor == "0" or seen >= MAX_SEEN
table.sort(rows, function(a, b) return a[1] < b[1] end)
local leased_rows = {}
for index = 1, math.min(limit, #rows) do
  leased_rows[index] = flatten(describe_group(shard, rows[index][2], rows[index][3], rows[index][4]))
end

local tiers, waiting, parked, held = {}, {}, {}, {}
-- Collects groups that are due between two moments. Leased ones are left out, so `among` more are read.
local function collect(into, tier, from, to, among)
  local found = redis.call("ZRANGE", prefix .. ":ready:" .. tier, from, to, "BYSCORE",
    "LIMIT", 0, limit + among, "WITHSCORES")
  local taken = 0
  for index = 1, #found, 2 do
    if taken == limit then break end
    if not is_leased[found[index]] then
      table.insert(into, flatten(describe_group(shard, found[index], tier, found[index + 1])))
      taken = taken + 1
    end
  end
  return found
end

-- Since when the longest-waiting due group of a tier has waited. A group that arrived in front has the
-- score 0, so the moment when its head was published counts; a hundred of these are looked at.
local function longest_since(ready, oldest)
  local oldest_ms = tonumber(oldest or "")
  if not oldest_ms or oldest_ms > 0 then return oldest_ms end
  local since = tonumber(redis.call("ZRANGE", ready, "(0", now, "BYSCORE", "LIMIT", 0, 1, "WITHSCORES")[2] or now)
  for _, group in ipairs(redis.call("ZRANGE", ready, "-inf", 0, "BYSCORE", "LIMIT", 0, MAX_IN_FRONT)) do
    local head = read("LINDEX", prefix .. ":q:" .. group, 0)
    since = math.min(since, tonumber(string.sub(head or "", 33, 45)) or since)
  end
  return since
end

-- Groups that no worker has a handler for are parked, and wait all the same.
local topics, since_of_tier = {}, {}
if shard.size.unhandled > 0 then topics, since_of_tier = get_unhandled_topics(shard) end
for tier = 4, 0, -1 do
  local name = TIER_NAMES[tier]
  local ready = prefix .. ":ready:" .. name
  local due = collect(waiting, name, "-inf", now, 0)
  collect(parked, name, "(" .. now, "(+inf", leased[name] or 0)
  local since = math.min(longest_since(ready, due[2]) or math.huge, since_of_tier[name] or math.huge)
  table.insert(tiers, flatten({
    tier = tier, groups = redis.call("ZCARD", ready), due = redis.call("ZCOUNT", ready, "-inf", now),
    leased = leased[name] or 0, held = redis.call("ZCOUNT", ready, "+inf", "+inf") - (leased_held[name] or 0),
    messages = tonumber(redis.call("HGET", prefix .. ":backlog", name) or "0") or 0,
    wait_ms = since < math.huge and math.max(0, math.floor(shard.now - since)) or 0,
  }))
end

-- Held groups are read from `paused`, since those without messages are in no ready set. Halted ones need
-- an operator, so they come first.
local halted, paused = {}, {}
cursor = "0"
repeat
  local page = redis.call("HSCAN", prefix .. ":paused", cursor, "COUNT", "500")
  cursor = page[1]
  for index = 1, #page[2], 2 do
    local is_halted = string.sub(page[2][index + 1], 1, 6) == "halted"
    local group = page[2][index]
    if group ~= "" then table.insert(is_halted and halted or paused, group) end -- "": see set_flag
  end
until cursor == "0" or #halted + #paused >= MAX_SEEN
for index = 1, math.min(limit, #halted + #paused) do
  held[index] = flatten(describe_group(shard, halted[index] or paused[index - #halted]))
end

local workers = {}
local registered = redis.call("ZRANGE", prefix .. ":workers", "-inf", "+inf", "BYSCORE", "LIMIT", "0", ARGV[2],
  "WITHSCORES")
for index = 1, #registered, 2 do
  table.insert(workers, flatten({ id = registered[index], seen_ms = registered[index + 1],
    fields = read("HGETALL", prefix .. ":worker:" .. registered[index]) }))
end
return flatten({
  now_ms = shard.now_ms, tiers = tiers, waiting = waiting, leased = leased_rows, parked = parked, held = held,
  workers = workers, counters = redis.call("HGETALL", prefix .. ":stats"), leases_seen = seen,
  halted = #halted, held_cursor = cursor, dead_letters = shard.size.dead,
  stopped = has_flag(shard, "stopped") and redis.call("HGET", prefix .. ":meta", "stopped") or "",
  rate = has_flag(shard, "rates") and redis.call("HGET", prefix .. ":rates", "") or "", unhandled = topics,
  queue_free_us = get_next_allowed_us(shard, ""), last_token = try_read("GET", prefix .. ":fence") or "",
  worker_count = shard.size.workers, workers_alive = shard.size.workers > 0
    and redis.call("ZCOUNT", prefix .. ":workers", string.format("(%.0f", shard.now_ms - SILENT_MS), "+inf") or 0,
})

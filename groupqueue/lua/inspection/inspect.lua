-- inspect: read an overview of a shard's tiers, groups and workers.
-- FLAGS no-writes
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] limit    integer  groups shown per list, 1..200
-- ARGV[2] workers  integer  workers to list, 0..200, oldest heartbeat first
-- Reply {name, value, …} with:
--   now_ms           the server time
--   tiers            for each: tier, groups, due, leased, held (and not leased), messages, wait_ms
--   waiting, leased  lists of groups; see describe_group in inspection/_rows.lua
--   parked, held     lists of groups; held means paused or halted
--   workers          for each: id, seen_ms, fields
--   lost_workers     the same for workers that were removed without exiting cleanly, newest first
--   worker_count     the number of registered workers
--   workers_alive    the number seen within three heartbeat intervals
--   counters         the `stats` hash
--   leases_seen      the number of leases scanned
--   halted           the number of halted groups before held_cursor
--   held_cursor      where `rank` can continue counting
--   dead_letters     the number of dead letters
--   scheduled        the number of scheduled messages
--   overdue          the number of those that are due
--   runnable         see count_runnable in inspection/_slots.lua
--   stopped          "<ms> <reason>" if the queue is stopped, or ""
--   rate             the queue's rate override, or ""
--   queue_free_us    when the queue's rate limit allows the next message, or ""
--   unhandled        for each topic without a handler: topic, groups, since_ms
--   topic_pauses     see read_topic_pauses in operations/_topic_pauses.lua
--   pause_counts     {paused topic, parked groups, …}
--   snoozed          see summarize_snoozes in common/_snoozes.lua
--   last_token       the last fencing token, or ""
--   data_lost_ms     when a loss of data was last detected, if within a day, or 0
--   replayed         see count_replayed in durable/_kept.lua
--   eviction         see read_eviction in eviction/_memory.lua
-- Invariants: read-only. To bound the cost, a call scans at most 2,000 leases, 2,000 paused or halted groups,
-- 10,000 groups without a handler, and 100 groups per tier published with arrival "front".
--@include open_shard
--@include read
--@include try_read
--@include describe_group
--@include has_flag
--@include get_next_allowed_us
--@include flatten
--@include get_tier
--@include summarize_snoozes
--@include read_data_loss
--@include count_replayed
--@include read_eviction
--@include count_runnable
--@include read_topic_pauses
--@lazy get_unhandled_topics
local MAX_SCANNED, MAX_IN_FRONT = 2000, 100

local limit, max_workers = tonumber(ARGV[1]), ARGV[2]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "backlog", "stats", "workers", "dead", "scheduled", "unhandled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local now = string.format("%.3f", shard.now)
local TIER_NAMES = { [0] = "0", "1", "2", "3", "4" }

-- Count the leases per tier and describe the longest-running ones.
local leased, leased_held, is_leased, rows, cursor, scanned = {}, {}, {}, {}, "0", 0
repeat
  local page = redis.call("HSCAN", prefix .. ":holders", cursor, "COUNT", "500")
  cursor = page[1]
  for index = 1, #page[2], 2 do
    local group = page[2][index]
    local token = read("GET", prefix .. ":lock:" .. group)
    scanned = scanned + 1
    if token then
      local tier = get_tier(shard, group)
      local due = redis.call("ZSCORE", prefix .. ":ready:" .. tier, group) or ""
      leased[tier] = (leased[tier] or 0) + 1
      is_leased[group] = true
      if due == "inf" then leased_held[tier] = (leased_held[tier] or 0) + 1 end
      table.insert(rows, { tonumber(token) or 0, group, tier, due })
    end
  end
until cursor == "0" or scanned >= MAX_SCANNED
table.sort(rows, function(a, b) return a[1] < b[1] end)
local leased_rows = {}
for index = 1, math.min(limit, #rows) do
  leased_rows[index] = flatten(describe_group(shard, rows[index][2], rows[index][3], rows[index][4]))
end

local tiers, waiting, parked, held = {}, {}, {}, {}
-- Collect the unleased groups in a score range. Read `extra` more entries to make up for leased ones.
local function collect(output, tier, min_score, max_score, extra)
  local entries = redis.call("ZRANGE", prefix .. ":ready:" .. tier, min_score, max_score, "BYSCORE",
    "LIMIT", 0, limit + extra, "WITHSCORES")
  local count = 0
  for index = 1, #entries, 2 do
    if count == limit then break end
    if not is_leased[entries[index]] then
      table.insert(output, flatten(describe_group(shard, entries[index], tier, entries[index + 1])))
      count = count + 1
    end
  end
  return entries
end

-- Return when a tier's longest-waiting group became due. Groups published with arrival "front" have the score
-- 0, so use their head's publish time instead, for up to 100 of them.
local function get_oldest_due_ms(ready, oldest)
  local oldest_ms = tonumber(oldest or "")
  if not oldest_ms or oldest_ms > 0 then return oldest_ms end
  local since = tonumber(redis.call("ZRANGE", ready, "(0", now, "BYSCORE", "LIMIT", 0, 1, "WITHSCORES")[2] or now)
  for _, group in ipairs(redis.call("ZRANGE", ready, "-inf", 0, "BYSCORE", "LIMIT", 0, MAX_IN_FRONT)) do
    local head = read("LINDEX", prefix .. ":q:" .. group, 0)
    since = math.min(since, tonumber(string.sub(head or "", PUBLISHED_START, PUBLISHED_END)) or since)
  end
  return since
end

-- Groups without a handler are parked but still count towards the waiting time.
local topics, since_by_tier, pause_counts = {}, {}, {}
if shard.size.unhandled > 0 then topics, since_by_tier, pause_counts = get_unhandled_topics(shard) end
local total_due = 0
for tier = 4, 0, -1 do
  local name = TIER_NAMES[tier]
  local ready = prefix .. ":ready:" .. name
  local due = collect(waiting, name, "-inf", now, 0)
  collect(parked, name, "(" .. now, "(+inf", leased[name] or 0)
  local since = math.min(get_oldest_due_ms(ready, due[2]) or math.huge, since_by_tier[name] or math.huge)
  local due_count = redis.call("ZCOUNT", ready, "-inf", now)
  total_due = total_due + due_count
  table.insert(tiers, flatten({
    tier = tier, groups = redis.call("ZCARD", ready), due = due_count,
    leased = leased[name] or 0, held = redis.call("ZCOUNT", ready, "+inf", "+inf") - (leased_held[name] or 0),
    messages = tonumber(redis.call("HGET", prefix .. ":backlog", name) or "0") or 0,
    wait_ms = since < math.huge and math.max(0, math.floor(shard.now - since)) or 0,
  }))
end

-- Read `paused` directly, because empty groups are not in a ready set. List halted groups first, since they
-- need an operator's attention.
local halted, paused = {}, {}
cursor = "0"
repeat
  local page = redis.call("HSCAN", prefix .. ":paused", cursor, "COUNT", "500")
  cursor = page[1]
  for index = 1, #page[2], 2 do
    local is_halted = string.sub(page[2][index + 1], 1, 6) == "halted"
    local group = page[2][index]
    -- The empty field holds the queue's flags.
    if group ~= "" then table.insert(is_halted and halted or paused, group) end
  end
until cursor == "0" or #halted + #paused >= MAX_SCANNED
for index = 1, math.min(limit, #halted + #paused) do
  held[index] = flatten(describe_group(shard, halted[index] or paused[index - #halted]))
end

local workers = {}
local registered = redis.call("ZRANGE", prefix .. ":workers", "-inf", "+inf", "BYSCORE", "LIMIT", "0", max_workers,
  "WITHSCORES")
for index = 1, #registered, 2 do
  table.insert(workers, flatten({ id = registered[index], seen_ms = registered[index + 1],
    fields = read("HGETALL", prefix .. ":worker:" .. registered[index]) }))
end
local lost_workers = {}
local lost = try_read("ZRANGE", prefix .. ":workers:lost", "+inf", "-inf", "BYSCORE", "REV", "LIMIT", "0", max_workers,
  "WITHSCORES") or {}
for index = 1, #lost, 2 do
  local fields = try_read("HGETALL", prefix .. ":worker:" .. lost[index]) or {}
  if #fields > 0 and not redis.call("ZSCORE", prefix .. ":workers", lost[index]) then
    table.insert(lost_workers, flatten({ id = lost[index], seen_ms = lost[index + 1], fields = fields }))
  end
end
local _, data_lost_ms = read_data_loss(shard)
return flatten({
  lost_workers = lost_workers, data_lost_ms = data_lost_ms, replayed = count_replayed(shard),
  scheduled = shard.size.scheduled, topic_pauses = read_topic_pauses(shard), pause_counts = pause_counts,
  eviction = read_eviction(shard),
  overdue = redis.call("ZCOUNT", prefix .. ":scheduled", "-inf", now),
  runnable = count_runnable(shard, total_due),
  now_ms = shard.now_ms, tiers = tiers, waiting = waiting, leased = leased_rows, parked = parked, held = held,
  workers = workers, counters = redis.call("HGETALL", prefix .. ":stats"), leases_seen = scanned,
  halted = #halted, held_cursor = cursor, dead_letters = shard.size.dead, snoozed = summarize_snoozes(shard),
  stopped = has_flag(shard, "stopped") and redis.call("HGET", prefix .. ":meta", "stopped") or "",
  rate = has_flag(shard, "rates") and redis.call("HGET", prefix .. ":rates", "") or "", unhandled = topics,
  queue_free_us = get_next_allowed_us(shard, ""), last_token = try_read("GET", prefix .. ":fence") or "",
  worker_count = shard.size.workers, workers_alive = shard.size.workers > 0
    and redis.call("ZCOUNT", prefix .. ":workers", string.format("(%.0f", shard.now_ms - HEARTBEAT_TIMEOUT_MS),
      "+inf") or 0,
})

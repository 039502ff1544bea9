-- inspect: read an overview of a shard's tiers, groups and workers.
-- FLAGS no-writes
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] limit    integer  groups shown per list, 1..200
-- ARGV[2] workers  integer  workers to list, 0..200, oldest heartbeat first
-- ARGV[3] only     string   the one list of groups to fill, or "" for all four; with "none", leases aren't
--                           counted either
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
-- Invariants: read-only. To bound the cost, a call scans at most 2,000 leases, 2,000 paused or halted groups
-- (see max_held), 10,000 groups without a handler, and 100 groups per tier published with arrival "front".
--
-- A group's score in its tier's ready set says when it can be claimed. The score is in the past for a waiting group, in
-- the future for a leased or parked group, and infinite for a held group.
--@include open_shard
--@include read
--@include try_read
--@include describe_group
--@include get_next_allowed_us
--@include flatten
--@include format_int
--@include get_tier
--@include summarize_snoozes
--@include read_data_loss
--@include count_replayed
--@include read_eviction
--@include count_runnable
--@include read_topic_pauses
--@lazy get_unhandled_topics
--@include each_pair
--@include read_flagged_field
local MAX_SCANNED = 2000
local MAX_IN_FRONT = 100
-- A worker or a lease costs about as much as this many held groups. The caller can continue the scan of those.
local HELD_PER_WORKER = 10
local HELD_PER_LEASE = 3

local limit = tonumber(ARGV[1])
local max_workers = ARGV[2]
local only = ARGV[3]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "backlog", "stats", "workers", "dead", "scheduled", "unhandled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local now = string.format("%.3f", shard.now)

-- Return how many groups a list may have.
local function get_limit(list)
  return (only == "" or only == list) and limit or 0
end

-- Add the active leases among some groups to the result of scan_leases. There may be thousands, so read them in bulk.
local function add_leases(leases, groups)
  local lock_keys = {}
  for index = 1, #groups do lock_keys[index] = prefix .. ":lock:" .. groups[index] end
  local tokens = redis.call("MGET", unpack(lock_keys))
  local tiers = redis.call("HMGET", prefix .. ":prio", unpack(groups))
  local pauses = shard.size.paused > 0 and redis.call("HMGET", prefix .. ":paused", unpack(groups)) or {}
  for index = 1, #groups do
    local group = groups[index]
    -- An expired lease is still in `holders`. Unlike MGET, `read` reports a key of the wrong type.
    local token = tokens[index] or read("GET", lock_keys[index])
    if token then
      local tier = get_tier(shard, group, tiers[index])
      leases.token_by_group[group] = tonumber(token) or 0
      leases.count_by_tier[tier] = (leases.count_by_tier[tier] or 0) + 1
      if pauses[index] and redis.call("ZSCORE", prefix .. ":ready:" .. tier, group) == "inf" then
        leases.held_by_tier[tier] = (leases.held_by_tier[tier] or 0) + 1
      end
    end
  end
end

-- Scan `holders` for active leases.
local function scan_leases()
  local leases = {
    token_by_group = {},
    count_by_tier = {},
    held_by_tier = {}, -- The number of leased groups that are also paused.
    scanned = 0,
  }
  if only == "none" then return leases end
  local cursor = "0"
  repeat
    local holders
    cursor, holders = unpack(redis.call("HSCAN", prefix .. ":holders", cursor, "COUNT", "500"))
    local groups = {}
    for index = 1, #holders, 2 do groups[#groups + 1] = holders[index] end
    if #groups > 0 then add_leases(leases, groups) end
    leases.scanned = leases.scanned + #groups
  until cursor == "0" or leases.scanned >= MAX_SCANNED
  return leases
end

-- Describe the groups with the longest-running leases, which have the lowest tokens.
local function describe_oldest_leases(leases)
  local count = get_limit("leased")
  local tokens = leases.token_by_group
  local oldest = {} -- Kept in order. Few groups get in, so this is much faster than sorting them all.
  for group, token in pairs(tokens) do
    local position = #oldest + 1
    while position > 1 and token < tokens[oldest[position - 1]] do position = position - 1 end
    if position <= count then
      table.insert(oldest, position, group)
      oldest[count + 1] = nil
    end
  end
  local rows = {}
  for index, group in ipairs(oldest) do rows[index] = flatten(describe_group(shard, group)) end
  return rows
end

-- Return the lowest score in a range of a tier's scores, or nil.
local function read_first_score(tier, min_score, max_score)
  local ready_key = prefix .. ":ready:" .. tier
  local first = redis.call("ZRANGE", ready_key, min_score, max_score, "BYSCORE", "LIMIT", "0", "1", "WITHSCORES")
  local _, score = unpack(first)
  return score
end

-- Add to `rows` a tier's first `count` unleased groups in a range of scores, given as {min, max, leased_count}.
local function add_unleased(rows, tier, range, count, leases)
  if count == 0 then return end
  local ready_key = prefix .. ":ready:" .. tier
  local read_count = format_int(count + range.leased_count)
  local added = 0
  for _, group in ipairs(redis.call("ZRANGE", ready_key, range.min, range.max, "BYSCORE", "LIMIT", "0", read_count)) do
    if added == count then break end
    if not leases.token_by_group[group] then
      table.insert(rows, flatten(describe_group(shard, group, tier)))
      added = added + 1
    end
  end
end

-- Return when a tier's longest-waiting group became due, or nil.
local function get_oldest_due_ms(tier)
  local first_score = read_first_score(tier, "-inf", now)
  if not first_score then return nil end
  if tonumber(first_score) > 0 then return tonumber(first_score) end
  -- Groups published with arrival "front" have the score 0, so use the publish times of their heads instead.
  local oldest_ms = tonumber(read_first_score(tier, "(0", now) or now)
  local in_front = redis.call("ZRANGE", prefix .. ":ready:" .. tier, "-inf", 0, "BYSCORE", "LIMIT", 0, MAX_IN_FRONT)
  for _, group in ipairs(in_front) do
    local head = read("LINDEX", prefix .. ":q:" .. group, 0) or ""
    local published_ms = tonumber(string.sub(head, PUBLISHED_START, PUBLISHED_END))
    if published_ms then oldest_ms = math.min(oldest_ms, published_ms) end
  end
  return oldest_ms
end

-- Return an item of the reply's `tiers`.
local function summarize_tier(tier, leases, unhandled)
  local ready_key = prefix .. ":ready:" .. tier
  local due_since_ms = get_oldest_due_ms(tier) or shard.now
  -- Groups without a handler are parked, but still count towards the waiting time.
  local unhandled_since_ms = unhandled.since_by_tier[tier] or shard.now
  local wait_ms = shard.now - math.min(due_since_ms, unhandled_since_ms)
  return {
    tier = tonumber(tier),
    groups = redis.call("ZCARD", ready_key),
    due = redis.call("ZCOUNT", ready_key, "-inf", now),
    leased = leases.count_by_tier[tier] or 0,
    held = redis.call("ZCOUNT", ready_key, "+inf", "+inf") - (leases.held_by_tier[tier] or 0),
    messages = tonumber(redis.call("HGET", prefix .. ":backlog", tier)) or 0,
    wait_ms = math.max(0, math.floor(wait_ms)),
  }
end

-- Return the reply's `tiers`, `waiting` and `parked`, and the number of due groups in all tiers.
local function inspect_ready_sets(leases, unhandled)
  local ready = { tiers = {}, waiting = {}, parked = {}, due_count = 0 }
  for _, tier in ipairs({ "4", "3", "2", "1", "0" }) do
    local summary = summarize_tier(tier, leases, unhandled)
    table.insert(ready.tiers, flatten(summary))
    ready.due_count = ready.due_count + summary.due
    if summary.due > 0 then
      local past = { min = "-inf", max = now, leased_count = 0 }
      add_unleased(ready.waiting, tier, past, get_limit("waiting"), leases)
    end
    -- Leased groups have scores in the future too, so read enough entries to make up for them.
    local future = { min = "(" .. now, max = "(+inf", leased_count = summary.leased }
    add_unleased(ready.parked, tier, future, get_limit("parked"), leases)
  end
  return ready
end

-- Return the names of the halted and the paused groups, and where the scan stopped. This reads `paused` rather than
-- the ready sets, which have no empty groups.
local function scan_held(max_groups)
  local held = { halted = {}, paused = {}, cursor = "0" }
  repeat
    local next_cursor, entries = unpack(redis.call("HSCAN", prefix .. ":paused", held.cursor, "COUNT", "250"))
    held.cursor = next_cursor
    for index = 1, #entries, 2 do
      local group = entries[index]
      local record = entries[index + 1]
      local is_halted = string.sub(record, 1, 6) == "halted"
      -- The empty field holds the queue's flags.
      if group ~= "" then table.insert(is_halted and held.halted or held.paused, group) end
    end
  until held.cursor == "0" or #held.halted + #held.paused >= max_groups
  return held
end

-- Describe up to `limit` held groups. Halted groups come first, since they need an operator's attention.
local function describe_held(held)
  local rows = {}
  for _, groups in ipairs({ held.halted, held.paused }) do
    for _, group in ipairs(groups) do
      if #rows >= get_limit("held") then return rows end
      table.insert(rows, flatten(describe_group(shard, group)))
    end
  end
  return rows
end

local function list_workers()
  local workers = {}
  local heartbeats = redis.call("ZRANGE", prefix .. ":workers", "-inf", "+inf", "BYSCORE",
    "LIMIT", "0", max_workers, "WITHSCORES")
  for id, seen_ms in each_pair(heartbeats) do
    local fields = read("HGETALL", prefix .. ":worker:" .. id)
    table.insert(workers, flatten({ id = id, seen_ms = seen_ms, fields = fields }))
  end
  return workers
end

local function list_lost_workers()
  local workers = {}
  local heartbeats = try_read("ZRANGE", prefix .. ":workers:lost", "+inf", "-inf", "BYSCORE", "REV",
    "LIMIT", "0", max_workers, "WITHSCORES") or {}
  for id, seen_ms in each_pair(heartbeats) do
    local fields = try_read("HGETALL", prefix .. ":worker:" .. id) or {}
    -- Skip a worker whose status has expired, or that has registered again.
    if #fields > 0 and not redis.call("ZSCORE", prefix .. ":workers", id) then
      table.insert(workers, flatten({ id = id, seen_ms = seen_ms, fields = fields }))
    end
  end
  return workers
end

local function count_live_workers()
  if shard.size.workers == 0 then return 0 end
  local min_score = string.format("(%.0f", shard.now_ms - HEARTBEAT_TIMEOUT_MS)
  return redis.call("ZCOUNT", prefix .. ":workers", min_score, "+inf")
end

local leases = scan_leases()
local unhandled = { topics = {}, since_by_tier = {}, pause_counts = {} }
if shard.size.unhandled > 0 then unhandled = get_unhandled_topics(shard) end
local ready = inspect_ready_sets(leases, unhandled)
local workers = list_workers()
local max_held = MAX_SCANNED
-- A list of held groups needs the whole scan, to put the halted ones first. Otherwise, the scan only counts.
if get_limit("held") <= 1 then max_held = max_held - HELD_PER_WORKER * #workers - HELD_PER_LEASE * leases.scanned end
local held = scan_held(max_held)
local _, data_lost_ms = read_data_loss(shard)
return flatten({
  now_ms = shard.now_ms,
  tiers = ready.tiers,
  waiting = ready.waiting,
  leased = describe_oldest_leases(leases),
  parked = ready.parked,
  held = describe_held(held),
  workers = workers,
  lost_workers = list_lost_workers(),
  worker_count = shard.size.workers,
  workers_alive = count_live_workers(),
  counters = redis.call("HGETALL", prefix .. ":stats"),
  leases_seen = leases.scanned,
  halted = #held.halted,
  held_cursor = held.cursor,
  dead_letters = shard.size.dead,
  scheduled = shard.size.scheduled,
  overdue = redis.call("ZCOUNT", prefix .. ":scheduled", "-inf", now),
  runnable = count_runnable(shard, ready.due_count),
  stopped = read_flagged_field(shard, "stopped", "meta", "stopped"),
  rate = read_flagged_field(shard, "rates", "rates", WHOLE_QUEUE),
  queue_free_us = get_next_allowed_us(shard, WHOLE_QUEUE),
  unhandled = unhandled.topics,
  topic_pauses = read_topic_pauses(shard),
  pause_counts = unhandled.pause_counts,
  snoozed = summarize_snoozes(shard),
  last_token = try_read("GET", prefix .. ":fence") or "",
  data_lost_ms = data_lost_ms,
  replayed = count_replayed(shard),
  eviction = read_eviction(shard),
})

-- Summarise groups, errors and unhandled topics for operators.

--@define describe_group
-- Return a group's summary. `tier` and `due` are looked up if omitted. Missing strings are "".
--   group, tier, depth      the name, tier and number of messages
--   due                     the ready-set score, as a string
--   head                    the header of the first message
--   token, left_ms, holder  the lease's token, remaining time and worker
--   heard_ms                the holder's last heartbeat, if it is registered
--   deliveries, failures    the head's counters
--   interruptions           how often the head has been interrupted
--   is_quarantined          1 if the head is waiting for an isolation process
--   error                   the head's last error
--   origin                  that error's class and where it was raised; see get_error_origin
--   turn_ms                 only if its retry is waiting for a turn: since when; see worker/_slow_retries.lua
--   topic                   the head's topic, if it has failed
--   unhandled               "<ms> <topic>" if no worker had a handler; see also get_paused_topic
--   paused                  the pause or halt record
--   rate                    the group's rate override
--   free_us                 when the rate limit allows the next message
--   is_holding              1 if the head was published with `hold`
--   width                   the concurrency limit, or 0 for an ordinary group
--   started                 the number of subgroups
--   in_flight, halted       the number of subgroups in each of these states
--@include read
--@include get_tier
--@include get_failure_count
--@include has_flag
--@include get_width
--@include try_read
--@include get_next_allowed_us
--@include get_error_origin
--@include get_subgroups
--@include get_paused_topic
--@include read_blame
--@include is_in_quarantine
--@include read_flagged_field
--@include read_waiting_retry
local function read_group_field(shard, hash, group)
  return redis.call("HGET", shard.prefix .. ":" .. hash, group) or ""
end

local function add_lease_fields(shard, summary)
  local lock_key = shard.prefix .. ":lock:" .. summary.group
  summary.token = read("GET", lock_key) or ""
  if summary.token == "" then return end
  summary.left_ms = redis.call("PTTL", lock_key)
  summary.holder = read_group_field(shard, "holders", summary.group)
  summary.heard_ms = read("ZSCORE", shard.prefix .. ":workers", summary.holder) or ""
end

-- Describe the group's first message. Call add_lease_fields first.
local function add_head_fields(shard, summary)
  local prefix = shard.prefix
  local group = summary.group
  local head = read("LINDEX", prefix .. ":q:" .. group, "0") or ""
  local id = string.sub(head, 1, ID_LENGTH)
  summary.head = string.sub(head, 1, HEADER_LENGTH)
  summary.deliveries = string.match(read_group_field(shard, "attempts", group), "^%d+") or ""
  summary.failures = get_failure_count(shard, group)

  local blame = read_blame(shard, group) -- Evidence of crashes and interruptions, possibly of an earlier head.
  if blame and blame.id == id then summary.interruptions = blame.interruptions end

  local is_leased = summary.token ~= ""
  if not is_leased and is_in_quarantine(shard, group, id) then summary.is_quarantined = 1 end

  if shard.size.holding > 0 then summary.is_holding = redis.call("HEXISTS", prefix .. ":scheduled:held", id) end
end

local function add_error_fields(shard, summary)
  summary.error = read_group_field(shard, "errors", summary.group)
  summary.unhandled = read_group_field(shard, "unhandled", summary.group)
  if summary.error == "" and summary.unhandled == "" then return end
  -- The entries of both `details` and `unhandled` start with the line "<ms> <topic>".
  local details
  if summary.error ~= "" then details = read("HGET", shard.prefix .. ":details", summary.group) end
  details = details or summary.unhandled
  summary.topic = string.match(details, "^%d+ ([^\n]*)") or ""
  summary.origin = get_error_origin(summary.error, details)
  local retry = summary.due ~= "inf" and read_waiting_retry(shard, summary.group, summary.tier)
  if retry then summary.turn_ms = retry.since_ms end
end

-- Return the `unhandled` entries of the subgroups that keep their slots while they wait for a paused topic.
local function read_paused_subgroups(shard, group)
  if not has_flag(shard, "topics") then return {} end
  local subgroups = get_subgroups(shard, group, SLOT_IN_FLIGHT)
  if #subgroups == 0 then return {} end
  local entries = {}
  for _, entry in ipairs(redis.call("HMGET", shard.prefix .. ":unhandled", unpack(subgroups))) do
    if entry and get_paused_topic(entry) then table.insert(entries, entry) end
  end
  return entries
end

-- Count the subgroups of a concurrent group. Call add_error_fields first.
local function add_slot_fields(shard, summary)
  local width = get_width(shard, summary.group)
  if not width then return end
  summary.width = width
  local slots_key = shard.prefix .. ":places:" .. summary.group
  local started = try_read("ZCARD", slots_key)
  if not started then return end -- The key has the wrong type.
  local paused_entries = read_paused_subgroups(shard, summary.group)
  summary.started = started
  summary.in_flight = redis.call("ZCOUNT", slots_key, SLOT_IN_FLIGHT, SLOT_IN_FLIGHT) - #paused_entries
  summary.halted = redis.call("ZCOUNT", slots_key, SLOT_HALTED, SLOT_HALTED)
  -- Show a topic's pause on the concurrent group, although only its subgroups are parked.
  if #paused_entries > 0 then summary.unhandled = paused_entries[1] end
end

local function describe_group(shard, group, tier, due)
  tier = tier or get_tier(shard, group)
  due = due or redis.call("ZSCORE", shard.prefix .. ":ready:" .. tier, group)
  local summary = {
    group = group, tier = tier, due = due or "",
    paused = read_group_field(shard, "paused", group),
    rate = read_flagged_field(shard, "rates", "rates", group),
    -- The defaults for the four steps below, one line for each step.
    left_ms = 0, holder = "", heard_ms = "",
    interruptions = 0, is_quarantined = 0, is_holding = 0,
    topic = "", origin = "",
    width = 0, started = 0, in_flight = 0, halted = 0,
  }
  add_lease_fields(shard, summary)
  add_head_fields(shard, summary)
  add_error_fields(shard, summary)
  add_slot_fields(shard, summary)
  summary.depth = read("LLEN", shard.prefix .. ":q:" .. group)
  summary.free_us = get_next_allowed_us(shard, group)
  return summary
end

--@define is_in_quarantine
-- Return whether `quarantine` lists a message. The key is only an index, so a wrong type counts as "not listed".
local function is_in_quarantine(shard, group, id)
  local score = redis.pcall("ZSCORE", shard.prefix .. ":quarantine", id .. group)
  return type(score) == "string"
end

--@define read_flagged_field
-- Return a hash field that only applies while a queue flag is set, or "" if the flag or the field is missing.
--@include has_flag
local function read_flagged_field(shard, flag, hash, field)
  if not has_flag(shard, flag) then return "" end
  return redis.call("HGET", shard.prefix .. ":" .. hash, field) or ""
end

--@define count_held_groups
-- Return the number of paused or halted groups. The caller must name `paused` in open_shard.
local function count_held_groups(shard)
  if shard.flags == "" then return shard.size.paused end
  return shard.size.paused - 1 -- One field holds the queue's flags.
end

--@define get_error_origin
-- Return an error's class and the last frame in its details, as in "KeyError at shop/handlers.py:17", or "" if there
-- is no traceback. If a library raised the error, the worker has appended the project's frame; see format_details in
-- core/settlements.py. The path is shortened because it can differ between hosts and releases.
local FRAME_PREFIX = '  File "'
local LAST_FRAME_BYTES = 400
local locations_by_frame = {} -- A cache, because many groups tend to fail in the same place.

-- Return the rest of the line after a traceback's last FRAME_PREFIX, or nil if it has no frames.
local function find_last_frame(traceback)
  -- A plain search is much faster than a pattern. Try near the end first, to skip the outer frames.
  local start = string.find(traceback, FRAME_PREFIX, -LAST_FRAME_BYTES, true)
  if not start then start = string.find(traceback, FRAME_PREFIX, 1, true) end
  if not start then return nil end
  local path_start
  while start do
    path_start = start + #FRAME_PREFIX
    start = string.find(traceback, FRAME_PREFIX, path_start, true)
  end
  local line_end = string.find(traceback, "\n", path_start, true) or #traceback
  return string.sub(traceback, path_start, line_end)
end

-- Keep a path's last two components: "/srv/app/shop/handlers.py" becomes "shop/handlers.py".
local function shorten_path(path)
  -- Match in reverse, because Lua would try a pattern that is anchored at the end from every position.
  local reversed_end = string.match(string.reverse(path), "^[^/\\]*.?[^/\\]*")
  return string.reverse(reversed_end)
end

local function get_error_origin(text, details)
  local frame = find_last_frame(details)
  if not frame then return "" end
  if not locations_by_frame[frame] then
    local path, line = string.match(frame, '^([^"]*)", line (%d+)')
    if not path then return "" end
    locations_by_frame[frame] = shorten_path(path) .. ":" .. line
  end
  local error_class = string.match(text, "^[^:%s]*")
  return error_class .. " at " .. locations_by_frame[frame]
end

--@define get_unhandled_topics
-- Summarise the groups that are parked because their head's topic has no handler or is paused. Return:
--   topics         up to 100 topics without a handler, most groups first, each a flattened {topic, groups, since_ms}
--   since_by_tier  tier → the earliest since_ms of the topics whose longest-parked group is in that tier
--   pause_counts   {paused topic, parked groups, …}
--@include get_paused_topic
--@include flatten
--@include get_tier
local MAX_UNHANDLED_GROUPS = 10000
local MAX_UNHANDLED_TOPICS = 100

-- Add a group to the tally of scan_unhandled, given its entry in `unhandled`.
-- The entry is "<ms> <topic>", followed by "\npaused <topic>" if the reason is a pause.
local function count_parked_group(tally, group, entry)
  local since, topic = string.match(entry, "^(%d+) (.*)$")
  if not topic then return end -- The entry is corrupt.
  local paused_topic = get_paused_topic(topic)
  if paused_topic then
    tally.pause_counts[paused_topic] = (tally.pause_counts[paused_topic] or 0) + 1
    return
  end
  local since_ms = tonumber(since)
  local summary = tally.by_topic[topic]
  if not summary then
    summary = { topic = topic, groups = 0, since_ms = since_ms, oldest_group = group }
    tally.by_topic[topic] = summary
    table.insert(tally.summaries, summary)
  end
  summary.groups = summary.groups + 1
  if since_ms < summary.since_ms then
    summary.since_ms = since_ms
    summary.oldest_group = group
  end
end

local function scan_unhandled(shard)
  local tally = {
    summaries = {}, -- A list of {topic, groups, since_ms, oldest_group}, for the topics without a handler.
    by_topic = {}, -- The same summaries, by topic.
    pause_counts = {}, -- The number of groups, by paused topic.
  }
  local cursor = "0"
  local scanned = 0
  repeat
    local entries
    cursor, entries = unpack(redis.call("HSCAN", shard.prefix .. ":unhandled", cursor, "COUNT", "1000"))
    for index = 1, #entries, 2 do count_parked_group(tally, entries[index], entries[index + 1]) end
    scanned = scanned + #entries / 2
  until cursor == "0" or scanned >= MAX_UNHANDLED_GROUPS
  return tally
end

local function get_unhandled_topics(shard)
  local tally = scan_unhandled(shard)
  table.sort(tally.summaries, function(a, b) return a.groups > b.groups end)
  local topics = {}
  local since_by_tier = {}
  for _, summary in ipairs(tally.summaries) do
    local tier = get_tier(shard, summary.oldest_group)
    since_by_tier[tier] = math.min(since_by_tier[tier] or math.huge, summary.since_ms)
    if #topics < MAX_UNHANDLED_TOPICS then
      table.insert(topics, flatten({ topic = summary.topic, groups = summary.groups, since_ms = summary.since_ms }))
    end
  end
  return { topics = topics, since_by_tier = since_by_tier, pause_counts = flatten(tally.pause_counts) }
end

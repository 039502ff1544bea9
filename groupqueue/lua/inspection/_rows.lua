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
--   error, error_kind       the head's last error and its normalised form; see normalize_error
--   origin                  that error's class and where it was raised; see get_error_origin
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
--@include normalize_error
--@include get_error_origin
--@include get_subgroups
--@include get_paused_topic
--@include read_blame
-- Return how many slots are kept for a paused topic, and one of their entries in `unhandled`.
local function count_paused_slots(shard, group)
  local subgroups, count, found = has_flag(shard, "topics") and get_subgroups(shard, group, "1") or {}, 0, nil
  for _, entry in ipairs(subgroups[1] and redis.call("HMGET", shard.prefix .. ":unhandled", unpack(subgroups)) or {}) do
    if get_paused_topic(entry or "") then count, found = count + 1, found or entry end
  end
  return count, found
end

local function describe_group(shard, group, tier, due)
  local prefix = shard.prefix
  local function field(name)
    return redis.call("HGET", prefix .. ":" .. name, group) or ""
  end
  tier = tier or get_tier(shard, group)
  due = due or redis.call("ZSCORE", prefix .. ":ready:" .. tier, group) or ""
  local token = read("GET", prefix .. ":lock:" .. group) or ""
  local head = read("LINDEX", prefix .. ":q:" .. group, 0) or ""
  local is_leased = token ~= ""
  local holder = is_leased and field("holders") or ""
  local last_error, unhandled = field("errors"), field("unhandled")
  local details = last_error ~= "" and read("HGET", prefix .. ":details", group) or unhandled
  local width, slots_key = get_width(shard, group), prefix .. ":places:" .. group
  local started = width and try_read("ZCARD", slots_key)
  local paused_slots, pause_entry = 0, nil
  if started then paused_slots, pause_entry = count_paused_slots(shard, group) end
  local id, blame = string.sub(head, 1, ID_LENGTH), read_blame(shard, group)
  local is_quarantined = not is_leased and type(redis.pcall("ZSCORE", prefix .. ":quarantine", id .. group)) == "string"
  return {
    interruptions = blame and blame.id == id and blame.interruptions or 0,
    is_quarantined = is_quarantined and 1 or 0,
    group = group, tier = tier, due = due, depth = read("LLEN", prefix .. ":q:" .. group),
    head = string.sub(head, 1, HEADER_LENGTH), token = token,
    left_ms = is_leased and redis.call("PTTL", prefix .. ":lock:" .. group) or 0,
    holder = holder, heard_ms = is_leased and read("ZSCORE", prefix .. ":workers", holder) or "",
    deliveries = string.match(field("attempts"), "^%d+") or "", failures = get_failure_count(shard, group),
    error = last_error, error_kind = normalize_error(last_error), topic = string.match(details, "^%d+ ([^\n]*)") or "",
    origin = get_error_origin(last_error, details), unhandled = pause_entry or unhandled, paused = field("paused"),
    rate = has_flag(shard, "rates") and field("rates") or "", free_us = get_next_allowed_us(shard, group),
    is_holding = shard.size.holding > 0 and redis.call("HEXISTS", prefix .. ":scheduled:held", id) or 0,
    width = width or 0, started = started or 0,
    in_flight = started and redis.call("ZCOUNT", slots_key, "1", "1") - paused_slots or 0,
    halted = started and redis.call("ZCOUNT", slots_key, "3", "3") or 0,
  }
end

--@define normalize_error
-- Return the first line of an error with numbers, ids and addresses replaced by `#`, so that similar errors
-- can be grouped.
local MAX_BYTES = 300

local function normalize_error(text)
  local kind = string.sub(string.match(text, "^[^\n]*"), 1, MAX_BYTES)
  if not string.find(kind, "%d") then return kind end
  kind = string.gsub(kind, "%f[%w]%a*%d%w*", "#") -- Words that contain a digit.
  return (string.gsub(kind, "#[%x%-.:,#]*#", "#")) -- Sequences of such words, as in a UUID.
end

--@define get_error_origin
-- Return an error's class and the innermost frame of its traceback, as in "KeyError at shop/handlers.py:17", or
-- "" if there is no traceback. The path is shortened because it can differ between hosts and releases.
local LAST_FRAME_BYTES, locations = 400, {}

local function get_error_origin(text, details)
  -- A plain search near the end is much faster than a pattern.
  local start = string.find(details, '  File "', -LAST_FRAME_BYTES, true) or string.find(details, '  File "', 1, true)
  local last
  while start do last, start = start, string.find(details, '  File "', start + 8, true) end
  if not last then return "" end
  local frame = string.sub(details, last + 8, string.find(details, "\n", last, true) or -1)
  if not locations[frame] then
    local path, line = string.match(frame, '^([^"]*)", line (%d+)')
    if not path then return "" end
    locations[frame] = " at " .. string.reverse(string.match(string.reverse(path), "^[^/\\]*.?[^/\\]*")) .. ":" .. line
  end
  return string.match(text, "^[^:%s]*") .. locations[frame]
end

--@define get_unhandled_topics
-- Return up to 100 topics that have no handler, each as a flattened {topic, groups, since_ms}. Also return
-- the earliest time, by tier, at which a group was parked for that reason, and {topic, groups, …} for the groups
-- that a pause has parked.
--@include get_paused_topic
--@include flatten
--@include get_tier
local MAX_GROUPS, MAX_TOPICS = 10000, 100

local function get_unhandled_topics(shard)
  local by_topic, topics, since_by_tier, paused, cursor, scanned = {}, {}, {}, {}, "0", 0
  repeat
    local page = redis.call("HSCAN", shard.prefix .. ":unhandled", cursor, "COUNT", "1000")
    cursor = page[1]
    for index = 1, #page[2], 2 do
      local since_ms, topic = string.match(page[2][index + 1], "^(%d+) (.*)$")
      local paused_topic = topic and get_paused_topic(topic)
      if paused_topic then paused[paused_topic], topic = (paused[paused_topic] or 0) + 1, nil end
      local summary = topic and by_topic[topic]
      since_ms, scanned = tonumber(since_ms), scanned + 1
      if topic and not summary then
        summary = { topic = topic, groups = 0, since_ms = since_ms, first = page[2][index] }
        by_topic[topic], topics[#topics + 1] = summary, summary
      end
      if topic then summary.groups = summary.groups + 1 end
      if topic and since_ms < summary.since_ms then
        summary.since_ms, summary.first = since_ms, page[2][index]
      end
    end
  until cursor == "0" or scanned >= MAX_GROUPS
  table.sort(topics, function(a, b) return a.groups > b.groups end)
  local rows = {}
  for index, summary in ipairs(topics) do
    local tier = get_tier(shard, summary.first)
    since_by_tier[tier] = math.min(since_by_tier[tier] or summary.since_ms, summary.since_ms)
    if index <= MAX_TOPICS then
      rows[index] = flatten({ topic = summary.topic, groups = summary.groups, since_ms = summary.since_ms })
    end
  end
  return rows, since_by_tier, flatten(paused)
end

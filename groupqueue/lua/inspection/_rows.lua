-- Summarize groups, errors and unhandled topics for operators.

--@define describe_group
-- describe_group: what operators are shown of one group, by name:
--   group, tier, due (text, or ""), depth, head (58 bytes or ""), token, left_ms (of the lease), holder,
--   heard_ms (the holder's last heartbeat, or "" if it is not in the registry),
--   deliveries, failures, error, error_kind (see there), topic (of a head that has failed, or ""),
--   unhandled ("<ms> <topic>" if it is parked because no worker had a handler),
--   paused (why it is held), rate (of its own), free_us (the moment from which a rate lets it go, or ""),
--   is_holding (1 if its head was published with `hold`), width (of a wide group, or 0), in_flight, started,
--   halted (how many of a wide group's messages)
-- Tier and due moment are looked up when they are not given.
--@include read
--@include get_tier
--@include get_failure_count
--@include has_flag
--@include get_width
--@include try_read
--@include get_next_allowed_us
--@include normalize_error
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
  local width, lanes = get_width(shard, group), prefix .. ":places:" .. group
  local started = width and try_read("ZCARD", lanes)
  return {
    group = group, tier = tier, due = due, depth = read("LLEN", prefix .. ":q:" .. group),
    head = string.sub(head, 1, 58), token = token,
    left_ms = is_leased and redis.call("PTTL", prefix .. ":lock:" .. group) or 0,
    holder = holder, heard_ms = is_leased and read("ZSCORE", prefix .. ":workers", holder) or "",
    deliveries = string.match(field("attempts"), "^%d+") or "", failures = get_failure_count(shard, group),
    error = last_error, error_kind = normalize_error(last_error), topic = string.match(details, "^%d+ ([^\n]*)") or "",
    unhandled = unhandled, paused = field("paused"),
    rate = has_flag(shard, "rates") and field("rates") or "", free_us = get_next_allowed_us(shard, group),
    is_holding = shard.size.held > 0
      and redis.call("HEXISTS", prefix .. ":scheduled:held", string.sub(head, 1, 32)) or 0,
    width = width or 0, started = started or 0,
    in_flight = started and redis.call("ZCOUNT", lanes, "1", "1") or 0,
    halted = started and redis.call("ZCOUNT", lanes, "3", "3") or 0,
  }
end

--@define normalize_error
-- error_kind: the first line of an error's text with numbers, ids and addresses as `#`, so that the same
-- fault has the same kind in all groups.
local MAX_BYTES = 300

local function normalize_error(text)
  local kind = string.sub(string.match(text, "^[^\n]*"), 1, MAX_BYTES)
  if not string.find(kind, "%d") then return kind end
  kind = string.gsub(kind, "%f[%w]%a*%d%w*", "#") -- each word that has a digit
  return (string.gsub(kind, "#[%x%-.:,#]*#", "#")) -- what has several, such as a UUID
end

--@define get_unhandled_topics
-- get_unhandled_topics: for which topics groups are parked because no worker had a handler: {{name, value, …}, …}
-- of topic, groups and since_ms, 100 topics at most; and by tier since when the first of these groups waits.
--@include flatten
--@include get_tier
local MAX_GROUPS, MAX_TOPICS = 10000, 100

local function get_unhandled_topics(shard)
  local found, topics, since_of_tier, cursor, seen = {}, {}, {}, "0", 0
  repeat
    local page = redis.call("HSCAN", shard.prefix .. ":unhandled", cursor, "COUNT", "1000")
    cursor = page[1]
    for index = 1, #page[2], 2 do
      local since_ms, topic = string.match(page[2][index + 1], "^(%d+) (.*)$")
      local known = topic and found[topic]
      since_ms, seen = tonumber(since_ms), seen + 1
      if topic and not known then
        known = { topic = topic, groups = 0, since_ms = since_ms, first = page[2][index] }
        found[topic], topics[#topics + 1] = known, known
      end
      if topic then known.groups = known.groups + 1 end
      if topic and since_ms < known.since_ms then known.since_ms, known.first = since_ms, page[2][index] end
    end
  until cursor == "0" or seen >= MAX_GROUPS
  table.sort(topics, function(a, b) return a.groups > b.groups end)
  local rows = {}
  for index, one in ipairs(topics) do
    local tier = get_tier(shard, one.first)
    since_of_tier[tier] = math.min(since_of_tier[tier] or one.since_ms, one.since_ms)
    if index <= MAX_TOPICS then
      rows[index] = flatten({ topic = one.topic, groups = one.groups, since_ms = one.since_ms })
    end
  end
  return rows, since_of_tier
end

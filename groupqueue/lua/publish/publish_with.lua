-- publish_with: publish messages of which some have options; `publish` is for those without.
-- FLAGS
-- KEYS[1] prefix      routing key of the shard
-- ARGV[1] publisher   string   its id, for telling a repetition from a new call; for messages from a database an @
--                     and what that is called, then ids of messages whose rows are deleted for good
-- ARGV[2] sequence    integer  the publisher's call number; grows by one per call. For messages from a database
--                     ms of this server before their rows were read
-- ARGV[3] arrival     fair | front   where a new group joins the line of its tier
-- ARGV[4] max_depth   integer  messages a group may have waiting; 0 for any number
-- ARGV[5] count       integer  messages, 1..500
-- then per message:
--   group             string
--   options             id, tier, expires_ms, due, hold and optionally committed_ms: see spread
--   body              bytes    opaque
--   dedup_key         string or ""
--   dedup_ms          integer or ""  how long the key is remembered
--   digest            string or ""   stands for the content; after a * it is noted, not compared
--   width             1..1000 or ""  messages of its group that may be in flight at once
-- Reply {"ok", groups made claimable, {number, first id, …}} with the duplicates left out
--   | {"repeated", 0, {number, first id, …}} | {"conflict", number, first id}
--   | {"full", number, depth}; numbers count from 0
--   For messages from a database {"ok", as above, as above, the server's time in ms, {number, …} of those whose
--   groups are full, {number, first id, …} of conflicts} | {"late", 0, {}}
-- Invariants: as publish; all messages of a call or none; a duplicate has no effect. Only a message with `hold`
-- takes its place before scheduled ones that are due and too many to join at once. A message from a database is
-- stored once, however often its row is read, see find_relayed; those that cannot be stored hold up no others.
--@include expand_arguments
--@include open_shard
--@include format_int
--@include read
--@include parse_message
--@include increment_stat
--@include wake_worker
--@include stage_message
--@include append
--@include format_score
--@include encode_scheduled
--@include is_scheduled_due
--@lazy promote_before_publish
--@include is_repeated
--@lazy find_relayed
--@lazy split_by_capacity
--@lazy order_rows
--@lazy record_relayed
--@include record_call
--@lazy check_layout
--@lazy check_message_routes
--@lazy mark_for_migration
local shard = open_shard(KEYS[1], { "paused", "scheduled", "scheduled:data", "scheduled:held",
  "scheduled:dedup" })
local ARGV = expand_arguments(ARGV)
local prefix, count = shard.prefix, tonumber(ARGV[5])
local database = string.match(ARGV[1], "^@(%S+)")
local is_again, layout = false, database and read("GET", prefix .. ":layout")
if not database then is_again, layout = is_repeated(shard, ARGV[1], ARGV[2]) end
if (layout or #KEYS > 1) and not is_again then check_layout(shard, layout) end
local messages, relayed = {}, {}
for index = 1, count do messages[index] = parse_message(shard, ARGV, index - 1, layout) end
if shard.move then check_message_routes(shard, messages, database) end
if database then relayed = find_relayed(shard, database, ARGV) end
if not relayed then return { "late", 0, {} } end

-- The id of the first message with the same dedup key, and whether it is another's: its content
-- differs, and the key alone does not decide.
local seen = {}
local function first_of(m)
  if m.dedup_key == "" then return nil end
  m.window_end = m.committed_ms + tonumber(m.dedup_ms)
  local earlier = seen[m.dedup_key]
  local overlaps = earlier and m.committed_ms < earlier.window_end and earlier.committed_ms < m.window_end
  local noted = overlaps and earlier.id .. earlier.digest or read("GET", prefix .. ":dedup:" .. m.dedup_key)
    or m.bare_key and read("GET", prefix .. ":dedup:" .. m.bare_key) -- from when the queue had one shard
  -- An outbox row's window may have ended before the key's holder was published. An id starts with that time.
  if noted and not overlaps and m.window_end <= math.min(shard.now_ms, tonumber(string.sub(noted, 1, 12), 16) or 0) then
    noted = nil
  end
  if not noted and not (earlier and earlier.window_end > m.window_end) then seen[m.dedup_key] = m end
  if not noted or string.sub(noted, 1, 32) == m.id then return nil end
  return string.sub(noted, 1, 32), m.by_key == "" and string.sub(noted, 33) ~= m.digest
end

local fresh, duplicates, first_numbers, full, conflicts = {}, {}, {}, {}, {}
local arriving = { numbers = {}, groups = {}, tiers = "", elements = {}, held = {}, widths = {} }
for number = 0, count - 1 do
  local m = messages[number + 1]
  local first, is_other = first_of(m)
  if is_other and is_again then first = nil end -- it was stored; the key belongs to another message by now
  if relayed[m.id] then
    -- It is here, or was.
  elseif first then
    if is_other and not database then return { "conflict", number, first } end
    local those = is_other and conflicts or duplicates
    those[#those + 1], those[#those + 2] = number, first
  else
    fresh[#fresh + 1] = m
    m.number = number
  end
end
if is_again then return { "repeated", 0, duplicates } end

local has_width, has_due = false, false
for _, m in ipairs(database and fresh or {}) do has_due = has_due or m.due_ms end
local commit_scores = has_due and order_rows(shard, database, fresh) or {}
for _, m in ipairs(fresh) do has_width = has_width or (m.width ~= "" and (m.hold or not m.due)) end
if has_width then
  read("HLEN", prefix .. ":wide")
  for tier = 0, 4 do read("ZCARD", prefix .. ":ready:" .. format_int(tier)) end
end
local is_crowded = shard.size.scheduled > 0 and is_scheduled_due(shard) and promote_before_publish(shard)
local max_depth = tonumber(ARGV[4])
if database and max_depth > 0 then fresh, full = split_by_capacity(shard, fresh, max_depth) end
for index, m in ipairs(fresh) do
  -- It joins behind those that are due and could not join yet, see defer_messages.
  if is_crowded and not (m.hold or m.due) then m.due = shard.now + index / 1000 end
  if m.hold or not m.due then
    local at = stage_message(arriving, m.group, m.tier, m.element)
    if not first_numbers[at] then first_numbers[at], arriving.held[at] = m.number, m.due end
    if m.width ~= "" then arriving.widths[at] = m.width end
  end
end
for at, group in ipairs(max_depth > 0 and arriving.groups or {}) do
  local those, depth = arriving.elements[at], read("LLEN", prefix .. ":q:" .. group)
  local added = type(those) == "table" and #those or 1
  if depth + added > max_depth then return { "full", first_numbers[at], depth } end
end

local claimable, earliest, is_sooner = append(shard, arriving, ARGV[3]), nil, false
if shard.size.scheduled > 0 then
  earliest = redis.call("ZRANGE", prefix .. ":scheduled", 0, 0, "WITHSCORES")[2]
end
for _, m in ipairs(fresh) do
  if m.due then
    redis.call("ZADD", prefix .. ":scheduled", m.due % 1 == 0 and format_int(m.due) or format_score(m.due), m.id)
    if m.hold then -- it is in its group already
      redis.call("HSET", prefix .. ":scheduled:held", m.id, m.group)
    else
      redis.call("HSET", prefix .. ":scheduled:data", m.id, encode_scheduled(m.group, m.tier, m.width, m.element))
      if shard.move then mark_for_migration(shard, m.group, "scheduled " .. m.id, format_score(m.due)) end
    end
    if m.dedup_key ~= "" then redis.call("HSET", prefix .. ":scheduled:dedup", m.id, m.dedup_key) end
    is_sooner = is_sooner or not earliest or m.due < tonumber(earliest)
  end
  if m.dedup_key ~= "" and m.window_end > shard.now_ms then
    redis.call("SET", prefix .. ":dedup:" .. m.dedup_key, m.id .. m.digest, "PX", format_int(m.window_end - shard.now_ms))
  end
end
if database then
  for member, kept in pairs(commit_scores) do redis.call("ZADD", prefix .. ":relayed:" .. database, format_score(kept), member) end
  record_relayed(shard, database, relayed, fresh, duplicates, ARGV, string.sub(ARGV[1], #database + 2))
else
  record_call(shard, ARGV[1], ARGV[2])
end
increment_stat(shard, "published", #fresh)
increment_stat(shard, "duplicates", #duplicates / 2)
-- If a message is due sooner than all others, a worker has to learn of the new moment.
if claimable > 0 or is_sooner or shard.has_freed then wake_worker(shard) end
if database then return { "ok", claimable, duplicates, shard.now_ms, full, conflicts } end
return { "ok", claimable, duplicates }

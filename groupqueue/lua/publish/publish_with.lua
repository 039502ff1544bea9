-- publish_with: publish messages with options. `publish` is the fast path for messages without any.
-- FLAGS
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] publisher  string        publisher id, used to detect retries. For the outbox: "@<database>",
--                                  followed by the ids of deleted rows
-- ARGV[2] sequence   integer       incremented with each call. For the outbox: the server time in ms before
--                                  the rows were read, optionally followed by a call id to store and a call id
--                                  that must exist
-- ARGV[3] arrival    fair | front  position of a new group in its tier's ready set
-- ARGV[4] max_depth  integer       maximum messages per group; 0 for no limit
-- ARGV[5] count      integer       number of messages, 1..500
-- then per message:
--   group      string
--   options    id, tier, expires_ms, due, hold and optionally committed_ms and result_ms; see expand_arguments
--   body       opaque bytes
--   dedup_key  string or ""
--   dedup_ms   length of the deduplication window, or ""
--   digest     content hash or ""; with a leading * it is stored but not compared
--   width      the group's concurrency limit, 1..1000, or ""
-- For a durable queue, one more argument follows; see verify_tails in durable/_sending.lua.
-- Reply {"ok", groups made claimable, duplicates} | {"repeated", 0, duplicates}
--   | {"conflict", index, original id} | {"full", index, depth}
--   For the outbox: {"ok", groups made claimable, duplicates, now_ms, full, conflicts, kept, known, may_leave}
--   | {"late", 0, {}}
--   duplicates, conflicts  {index, original id, …}; message indexes start at 0
--   full                   {index, …} of messages whose groups are full
--   kept, known, may_leave only for a durable queue; see durable/_sending.lua
-- Invariants: same as `publish`. A call stores all of its messages or none, and duplicates have no effect.
-- Only a holding message can overtake due scheduled messages that are still awaiting promotion. An outbox
-- message is stored once, however often its row is read (see find_relayed), and a rejected one does not fail
-- the call.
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
--@lazy verify_tails
--@lazy keep_messages
--@include record_call
--@lazy check_layout
--@lazy check_message_routes
--@lazy mark_for_migration
--@lazy create_task_record
local publisher, sequence, arrival = ARGV[1], ARGV[2], ARGV[3]
local max_depth, count = tonumber(ARGV[4]), tonumber(ARGV[5])
local shard = open_shard(KEYS[1], { "paused", "scheduled", "scheduled:data", "scheduled:held",
  "scheduled:dedup" })
local args = expand_arguments(ARGV)
local prefix, tails = shard.prefix, ARGV[6 + count * 7]
local database = string.match(publisher, "^@(%S+)")
local is_retry, layout = false, database and read("GET", prefix .. ":layout")
if not database then is_retry, layout = is_repeated(shard, publisher, sequence) end
if (layout or #KEYS > 1) and not is_retry then check_layout(shard, layout) end
local messages, relayed = {}, {}
for index = 1, count do messages[index] = parse_message(shard, args, index - 1, layout) end
if shard.move then check_message_routes(shard, messages, database, tails) end
if database then relayed = find_relayed(shard, database, args, tails) end
if not relayed then return { "late", 0, {} } end
local send = tails and verify_tails(shard, database, messages, tails, relayed)

-- Return the id of the original message with the same dedup key, and whether they conflict. They conflict if
-- their content differs, unless the message is deduplicated by key only.
local seen = {}
local function find_original(message)
  if message.dedup_key == "" then return nil end
  message.window_end = message.committed_ms + tonumber(message.dedup_ms)
  local earlier = seen[message.dedup_key]
  local overlaps = earlier and message.committed_ms < earlier.window_end and earlier.committed_ms < message.window_end
  local stored = overlaps and earlier.id .. earlier.digest or read("GET", prefix .. ":dedup:" .. message.dedup_key)
    -- Stored before sharding.
    or message.unscoped_key and read("GET", prefix .. ":dedup:" .. message.unscoped_key)
  -- An outbox row's dedup window may have ended before the original was published. Ids start with that time.
  if stored and not overlaps
    and message.window_end <= math.min(shard.now_ms, tonumber(string.sub(stored, 1, 12), 16) or 0) then
    stored = nil
  end
  -- Cancelling a task frees its key, which only the publisher knew.
  if stored and redis.pcall("HEXISTS", prefix .. ":task:" .. string.sub(stored, 1, ID_LENGTH), "cancel") == 1 then
    stored = nil
  end
  if not stored and not (earlier and earlier.window_end > message.window_end) then
    seen[message.dedup_key] = message
  end
  if not stored or string.sub(stored, 1, ID_LENGTH) == message.id then return nil end
  return string.sub(stored, 1, ID_LENGTH), message.by_key == "" and string.sub(stored, ID_LENGTH + 1) ~= message.digest
end

local new_messages, duplicates, first_numbers, full, conflicts = {}, {}, {}, {}, {}
local staged = { numbers = {}, groups = {}, tiers = "", elements = {}, holds = {}, widths = {} }
for number = 0, count - 1 do
  local message = messages[number + 1]
  local is_blocked, original_id, is_conflict = send and send.broken[message.group], nil, nil
  if not is_blocked then original_id, is_conflict = find_original(message) end
  if is_conflict and is_retry then original_id = nil end -- Already stored; the key has since been reused.
  if relayed[message.id] or is_blocked then
    -- Already stored by an earlier call, or waiting for its group to be restored.
  elseif original_id then
    if is_conflict and not database then return { "conflict", number, original_id } end
    local items = is_conflict and conflicts or duplicates
    items[#items + 1], items[#items + 2] = number, original_id
  else
    new_messages[#new_messages + 1] = message
    message.number = number
  end
end
if is_retry then return { "repeated", 0, duplicates } end

local has_width, has_due = false, false
for _, message in ipairs(database and new_messages or {}) do has_due = has_due or message.due_ms end
local commit_scores = has_due and order_rows(shard, database, new_messages) or {}
for _, message in ipairs(new_messages) do
  has_width = has_width or (message.width ~= "" and (message.hold or not message.due))
end
if has_width then
  read("HLEN", prefix .. ":wide")
  for tier = 0, 4 do read("ZCARD", prefix .. ":ready:" .. format_int(tier)) end
end
local has_due_backlog = shard.size.scheduled > 0 and is_scheduled_due(shard) and promote_before_publish(shard)
if database and max_depth > 0 then new_messages, full = split_by_capacity(shard, new_messages, max_depth) end
for index, message in ipairs(new_messages) do
  -- Queue it after the due messages that are still awaiting promotion; see defer_messages.
  if has_due_backlog and not (message.hold or message.due) then message.due = shard.now + index / 1000 end
  if message.hold or not message.due then
    local group_index = stage_message(staged, message.group, message.tier, message.element)
    if not first_numbers[group_index] then
      first_numbers[group_index], staged.holds[group_index] = message.number, message.due
    end
    if message.width ~= "" then staged.widths[group_index] = message.width end
  end
end
for group_index, group in ipairs(max_depth > 0 and staged.groups or {}) do
  local items, depth = staged.elements[group_index], read("LLEN", prefix .. ":q:" .. group)
  local added = type(items) == "table" and #items or 1
  if depth + added > max_depth then return { "full", first_numbers[group_index], depth } end
end

local claimable, earliest, is_earliest = append(shard, staged, arrival), nil, false
if shard.size.scheduled > 0 then
  earliest = redis.call("ZRANGE", prefix .. ":scheduled", 0, 0, "WITHSCORES")[2]
end
for _, message in ipairs(new_messages) do
  message.is_stored = true
  if message.due then
    redis.call("ZADD", prefix .. ":scheduled",
      message.due % 1 == 0 and format_int(message.due) or format_score(message.due), message.id)
    if message.hold then -- Already in its group.
      redis.call("HSET", prefix .. ":scheduled:held", message.id, message.group)
    else
      redis.call("HSET", prefix .. ":scheduled:data", message.id,
        encode_scheduled(message.group, message.tier, message.width, message.element))
      if shard.move then
        mark_for_migration(shard, message.group, "scheduled " .. message.id, format_score(message.due))
      end
    end
    if message.dedup_key ~= "" then
      redis.call("HSET", prefix .. ":scheduled:dedup", message.id, message.dedup_key)
    end
    is_earliest = is_earliest or not earliest or message.due < tonumber(earliest)
  end
  if message.dedup_key ~= "" and message.window_end > shard.now_ms then
    redis.call("SET", prefix .. ":dedup:" .. message.dedup_key, message.id .. message.digest, "PX",
      format_int(message.window_end - shard.now_ms))
  end
end
for _, message in ipairs(next(args.result_ms) and messages or {}) do
  -- Another sender may have relayed the row, but only its publisher knows the retention.
  local ttl_ms = (message.is_stored or relayed[message.id]) and args.result_ms[message.id]
  if ttl_ms then create_task_record(shard, message.id, message.group, message.body, ttl_ms) end
end
if database then
  for member, expires_ms in pairs(commit_scores) do
    redis.call("ZADD", prefix .. ":relayed:" .. database, format_score(expires_ms), member)
  end
  record_relayed(shard, database, relayed, new_messages, duplicates, args, string.sub(publisher, #database + 2))
else
  record_call(shard, publisher, sequence)
end
increment_stat(shard, "published", #new_messages)
increment_stat(shard, "duplicates", #duplicates / 2)
-- A new earliest due time also needs a wake-up, so that a worker shortens its wait.
if claimable > 0 or is_earliest or shard.has_free_slot then wake_worker(shard) end
if send then
  local kept = keep_messages(shard, database, send, messages, new_messages)
  return { "ok", claimable, duplicates, shard.now_ms, full, conflicts, kept, send.known, send.may_leave and 1 or 0 }
end
if database then return { "ok", claimable, duplicates, shard.now_ms, full, conflicts } end
return { "ok", claimable, duplicates }

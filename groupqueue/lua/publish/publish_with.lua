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
--   options    id, tier, expires_ms, due, hold and some optional values; see parse_messages
--   body       opaque bytes
--   dedup_key  string or ""
--   dedup_ms   length of the deduplication window, or ""
--   digest     content hash or ""; with a leading * it is stored but not compared
--   width      the group's concurrency limit, 1..1000, or ""
-- For a durable queue, one more argument follows: `tails` names the earlier messages that each group must have,
-- so that a new message can't overtake lost messages; see verify_tails in durable/_sending.lua.
-- Reply {"ok", groups made claimable, duplicates} | {"repeated", 0, duplicates}
--   | {"conflict", index, original id} | {"full", index, depth}
--   For the outbox: {"ok", groups made claimable, duplicates, now_ms, full, conflicts, kept, known, may_leave}
--   | {"late", 0, {}}
--   duplicates, conflicts  {index, original id, …}; message indexes start at 0
--   full                   {index, …} of messages whose groups are full
--   "late" means that the sender must read its rows again. Only a durable queue gets the last three values:
--   kept                   {position in its group, due time, …} for each message; see durable/_sending.lua
--   known                  {index, …} of messages that an earlier call has stored
--   may_leave              1 if the sender may leave the sent rows in the outbox for the relay, otherwise 0
-- Invariants: same as `publish`. A call stores all of its messages or none, and duplicates at most get a link.
-- Only a holding message can overtake due scheduled messages that are still awaiting promotion. An outbox
-- message is stored once, however often its row is read (see find_relayed), and a rejected one does not fail
-- the call.
-- The script has three kinds of caller, each with its own function below:
--   publish_directly    a publisher without the outbox
--   store_rows          the outbox, whose ARGV[1] starts with "@"; publish_from_outbox decodes its arguments
--   store_durable_rows  the outbox of a durable queue, which also passes `tails`
--@include open_shard
--@include read
--@include parse_messages
--@include deduplicate
--@include stage_messages
--@include store_messages
--@include prepare_shard
--@include increment_stat
--@include format_score
--@include is_repeated
--@include record_call
--@lazy find_full_group
--@lazy find_relayed
--@lazy split_by_capacity
--@lazy order_rows
--@lazy record_relayed
--@lazy verify_tails
--@lazy keep_messages
--@lazy check_layout
--@lazy check_message_routes
--@lazy link_duplicates
local MAX_COPIED_BYTES = 2048

local publisher = ARGV[1]
local sequence = ARGV[2]
local arrival = ARGV[3]
local max_depth = tonumber(ARGV[4])
local count = tonumber(ARGV[5])
local shard = open_shard(KEYS[1], { "paused", "scheduled", "scheduled:data", "scheduled:held",
  "scheduled:dedup" })
-- A caller that considers the queue sharded passes its shard count in another key; see check_layout.
-- check_layout and, during resharding (`shard.move`), check_message_routes raise an error for a misrouted call.
local has_route = #KEYS > 1

-- Store the messages of a publisher that doesn't use the outbox. A conflict or a full group rejects all of them.
local function publish_directly()
  local is_retry, layout = is_repeated(shard, publisher, sequence)
  -- A retry's messages are already stored, so a new layout must not make the caller send them to another shard.
  if (layout or has_route) and not is_retry then check_layout(shard, layout) end
  local messages = parse_messages(shard, count, layout)
  if shard.move then check_message_routes(shard, messages) end
  local stored_ids = {} -- Only the outbox has messages or groups to skip.
  local blocked_groups = {}
  local new_messages, duplicates, conflicts = deduplicate(shard, messages, stored_ids, blocked_groups)
  -- In a retry, a conflict means that the message was stored and its key has since been reused.
  if is_retry then return { "repeated", 0, duplicates } end
  if #conflicts > 0 then
    local number, original_id = unpack(conflicts, 1, 2)
    return { "conflict", number, original_id }
  end

  -- This moves due scheduled messages to their groups. If some remain, new messages are scheduled behind them.
  local has_due_backlog = prepare_shard(shard, new_messages)
  local staged = stage_messages(shard, new_messages, has_due_backlog)
  if max_depth > 0 then
    local number, depth = find_full_group(shard, staged, max_depth)
    if number then return { "full", number, depth } end
  end
  local claimable = store_messages(shard, new_messages, staged, arrival)
  if #duplicates > 0 then link_duplicates(shard, messages, duplicates) end
  record_call(shard, publisher, sequence)
  increment_stat(shard, "duplicates", #duplicates / 2)
  return { "ok", claimable, duplicates }
end

-- Store the outbox messages that are new and fit in their groups. Return the reply and those messages.
-- `stored_ids` is the set of messages that earlier calls have stored, and `blocked_groups` the set of groups to skip.
local function store_rows(sender, messages, stored_ids, blocked_groups)
  local new_messages, duplicates, conflicts = deduplicate(shard, messages, stored_ids, blocked_groups)
  -- The rows are in insertion order, which only needs correcting if any of them has a due time.
  local delay_scores = {}
  for _, message in ipairs(new_messages) do
    if message.due_ms then
      delay_scores = order_rows(shard, sender.database, new_messages) -- Sorts `new_messages` in place.
      break
    end
  end

  -- This moves due scheduled messages to their groups. If some remain, new messages are scheduled behind them.
  local has_due_backlog = prepare_shard(shard, new_messages)
  local full = {}
  if max_depth > 0 then new_messages, full = split_by_capacity(shard, new_messages, max_depth) end
  local staged = stage_messages(shard, new_messages, has_due_backlog)
  local claimable = store_messages(shard, new_messages, staged, arrival)
  if #duplicates > 0 then link_duplicates(shard, messages, duplicates) end

  -- Record when each group's delays started, so that order_rows can keep their order in later calls. A score is that
  -- start plus a fixed retention.
  for member, score in pairs(delay_scores) do
    redis.call("ZADD", shard.prefix .. ":relayed:" .. sender.database, format_score(score), member)
  end
  -- Record the ids that later calls must not store again.
  for _, message in ipairs(new_messages) do stored_ids[message.id] = true end
  -- Duplicates are recorded too, because a dedup key may expire before the row is deleted.
  for offset = 1, #duplicates, 2 do
    local number = duplicates[offset] -- The first value of each pair is a message's index, from 0.
    local duplicate = messages[number + 1]
    stored_ids[duplicate.id] = true
  end
  record_relayed(shard, sender, stored_ids)
  increment_stat(shard, "duplicates", #duplicates / 2)
  return { "ok", claimable, duplicates, shard.now_ms, full, conflicts }, new_messages
end

-- Like store_rows, but only append to groups that have lost nothing, and keep the ids of the messages.
local function store_durable_rows(sender, messages, stored_ids, tails)
  local send = verify_tails(shard, sender.database, messages, tails)
  -- `send.known` has the indexes, from 0, of the messages that the shard already has.
  for _, number in ipairs(send.known) do
    local known_message = messages[number + 1]
    stored_ids[known_message.id] = true
  end
  for _, message in ipairs(messages) do
    -- A row that has been sent but isn't kept, such as a duplicate's, mustn't count as another row's original.
    message.is_discarded = stored_ids[message.id] and not send.positions[message.id]
    -- Don't create a record for a large task, because it would store the arguments a second time. Until the task
    -- runs, it can be looked up through its row. A task that can expire needs a record, which outlives the row.
    if #message.body > MAX_COPIED_BYTES and not message.can_expire then message.result_ms = nil end
  end
  local blocked_groups = send.broken -- These lack earlier messages, which must be stored first.
  local reply, new_messages = store_rows(sender, messages, stored_ids, blocked_groups)
  -- Store each new message's id and position in `kept:<database>`.
  local kept = keep_messages(shard, sender.database, send, messages, new_messages)
  -- Whether a duplicate's row may be deleted depends on its original, so repeat what an earlier call has reported.
  local duplicates = reply[3]
  for _, message in ipairs(messages) do
    if message.original_id and not send.positions[message.id] then
      duplicates[#duplicates + 1] = message.number
      duplicates[#duplicates + 1] = message.original_id
    end
  end
  reply[#reply + 1] = kept
  reply[#reply + 1] = send.known
  reply[#reply + 1] = send.may_leave and 1 or 0
  return reply
end

-- Decode the outbox's form of the first two arguments, and store the messages that haven't been stored before.
local function publish_from_outbox(database)
  local read_ms, call_id, required_call_id = string.match(sequence, "^(%S+) ?(%S*) ?(%S*)$")
  local sender = {
    database = database,
    -- Everything after "@<database>".
    deleted_ids = string.sub(publisher, #database + 2),
    read_ms = tonumber(read_ms),
    call_id = call_id,
    required_call_id = required_call_id,
  }
  local layout = read("GET", shard.prefix .. ":layout")
  if layout or has_route then check_layout(shard, layout) end
  local messages, tails = parse_messages(shard, count, layout)
  local is_durable = tails ~= nil
  if shard.move then check_message_routes(shard, messages, database, is_durable) end
  local stored_ids = find_relayed(shard, sender, messages, is_durable)
  if not stored_ids then return { "late", 0, {} } end
  if is_durable then return store_durable_rows(sender, messages, stored_ids, tails) end
  local blocked_groups = {}
  local reply = store_rows(sender, messages, stored_ids, blocked_groups)
  return reply
end

local database = string.match(publisher, "^@(%S+)")
if database then return publish_from_outbox(database) end
return publish_directly()

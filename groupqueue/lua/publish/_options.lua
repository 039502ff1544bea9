-- Parse, deduplicate and store the messages of publish_with.
--
-- The first message with a dedup key is the *original*. A *digest* is a hash of a message's content, and a *width* is
-- a group's concurrency limit. To *stage* messages is to collect them by group for `append`. To *promote* a scheduled
-- message is to append it to its group once it is due.
--
-- With DEDUP_BY "key", a digest ends in "-<task or topic>-<group>-<1 if it keeps a result, or 0>", with checksums for
-- the names. A call is *displaced* if its original isn't a call of the same task.

--@define parse_messages
-- Return the messages of a call, and the argument that follows them, if any. Some values are packed, because hosted
-- services may allow only 3,999 arguments per command. The `options` argument has these, separated by spaces:
--   id            32 hex digits
--   tier          0..4, used if the group is new
--   expires_ms    time to live from now, or ""
--   due           when the message joins its group: "", +delay_ms or epoch_ms
--   hold          1 to join the group now and block it until the message is due, otherwise 0
--   committed_ms  optional commit time of an outbox row, which replaces "now"
--   result_ms     optional, after an "r": how long to keep a new task record
--   needs_link    optional "l": link the id to the original's if this is a duplicate; see link_duplicates
--   former_digest optional, after an "=": a second digest that matches an original, but isn't stored
--   retention_ms  optional, after a "k": how long to keep the call if it is displaced
-- A message also gets these fields:
--   number        its index in the call, from 0
--   element       the value to store
--   due_ms        the due time that was requested, if any, and `delay_ms` if that was relative
--   wait_until_ms the time until which the message has to wait, or nil if it is due
--   window_end    with a dedup key, the time in ms at which its deduplication window ends
-- If the queue has a shard layout, dedup keys are scoped to the group: "<key>\255<group, if any>".
--@include format_int
local FIRST_MESSAGE_OFFSET = 6
local ARGUMENTS_PER_MESSAGE = 7

local function parse_message(shard, number, layout)
  local offset = FIRST_MESSAGE_OFFSET + number * ARGUMENTS_PER_MESSAGE
  local group, options, body, dedup_key, dedup_ms, digest, width = unpack(ARGV, offset, offset + 6)
  -- For example, "<id> 2 60000 +5000 0", followed by up to " <time> r900 l =<digest> k900".
  local id, tier, expires_ms, due, hold, committed, result_ms, needs_link, former_digest, retention_ms =
    string.match(options, "^(%S*) (%S*) (%S*) (%S*) (%S*) ?(%d*) ?r?(%d*) ?(l?) ?=?(%x*) ?k?(%d*)$")

  -- All durations are measured from the commit, which can't be in the future.
  local committed_ms = shard.now_ms
  if committed ~= "" then committed_ms = math.min(tonumber(committed), shard.now_ms) end
  local expires = NO_EXPIRY
  if expires_ms ~= "" then expires = string.format(TIMESTAMP_FORMAT, committed_ms + tonumber(expires_ms)) end
  local message = {
    number = number,
    id = id,
    group = group,
    tier = tier,
    body = body,
    width = width,
    hold = hold == "1",
    committed_ms = committed_ms,
    dedup_key = dedup_key,
    element = id .. format_int(shard.now_ms) .. expires .. body,
  }
  if expires_ms ~= "" then message.can_expire = true end
  if result_ms ~= "" then message.result_ms = result_ms end

  if due ~= "" then
    if string.sub(due, 1, 1) == "+" then
      message.delay_ms = tonumber(due)
      message.due_ms = committed_ms + message.delay_ms
    else
      message.due_ms = tonumber(due)
    end
    if message.due_ms > shard.now_ms then message.wait_until_ms = message.due_ms end
  end

  if dedup_key ~= "" then
    message.window_end = committed_ms + tonumber(dedup_ms)
    message.needs_link = needs_link == "l"
    if retention_ms ~= "" then message.retention_ms = tonumber(retention_ms) end
    -- A leading "*" means that the message is deduplicated by its key alone.
    message.compares_digest = string.sub(digest, 1, 1) ~= "*"
    message.digest = string.match(digest, "^%*?(.*)$")
    if former_digest ~= "" then message.former_digest = former_digest end
    if layout then
      message.unscoped_key = dedup_key
      local is_ungrouped = group == id
      local scope = is_ungrouped and "" or group
      message.dedup_key = dedup_key .. "\255" .. scope
    end
  end
  return message
end

local function parse_messages(shard, count, layout)
  local messages = {}
  for index = 1, count do messages[index] = parse_message(shard, index - 1, layout) end
  return messages, ARGV[FIRST_MESSAGE_OFFSET + count * ARGUMENTS_PER_MESSAGE]
end

--@define find_original
-- Return the id of the original message with the same dedup key, and whether they conflict. They conflict if their
-- content differs, unless the message is deduplicated by key only. Return nil if the message is itself an original.
-- The id is followed by " task" or " group" if the digests show that the original has another task or group.
-- `seen` has this call's originals by key, and is updated here.
--@include read

-- Return the id and digest of the original that an earlier call has stored, if any. The key holds "<id><digest>".
local function read_original(shard, message)
  local stored = read("GET", shard.prefix .. ":dedup:" .. message.dedup_key)
  if not stored and message.unscoped_key then
    stored = read("GET", shard.prefix .. ":dedup:" .. message.unscoped_key) -- Stored before sharding.
  end
  if not stored then return nil end
  -- A row that has waited in the outbox isn't a duplicate of a message that was published after the row's dedup
  -- window had ended. The first 12 hex digits of an id are its publish time.
  local published_ms = tonumber("0x" .. string.sub(stored, 1, 12)) or 0
  -- That time comes from the publisher's clock, which may be ahead.
  published_ms = math.min(published_ms, shard.now_ms)
  if message.window_end <= published_ms then return nil end
  return { id = string.sub(stored, 1, ID_LENGTH), digest = string.sub(stored, ID_LENGTH + 1) }
end

-- Return whether the original is a cancelled task, whose dedup key can be used again. The key still exists, because
-- a cancellation doesn't know it. A task that was asked to stop but hasn't done so keeps its key, because it may
-- take effect anyway. See `mark_cancelled`.
local function has_freed_key(shard, id)
  local state = redis.pcall("HGET", shard.prefix .. ":task:" .. id, "cancel")
  return state == "removed" or state == "stopped"
end

local function describe_difference(message, original)
  local task, group = string.match(message.digest, "%-(%x+)%-(%x+)")
  local original_task, original_group = string.match(original.digest, "%-(%x+)%-(%x+)")
  if not task or not original_task then return "" end
  if task ~= original_task then return " task" end
  if group ~= original_group then return " group" end
  return ""
end

local function find_original(shard, message, seen)
  -- The outbox rows of one call can have been committed far apart, so their windows needn't overlap.
  local earlier = seen[message.dedup_key]
  local windows_overlap = earlier
    and message.committed_ms < earlier.window_end
    and earlier.committed_ms < message.window_end
  local original
  if windows_overlap then
    original = earlier
  else
    original = read_original(shard, message)
  end
  if not original or has_freed_key(shard, original.id) then
    if message.is_discarded then return nil end
    -- This message is an original. Later messages are compared with the original whose window ends last.
    if not earlier or earlier.window_end <= message.window_end then seen[message.dedup_key] = message end
    return nil
  end
  -- A message that is sent again finds its own dedup key.
  if original.id == message.id then return nil end
  if not message.compares_digest then return original.id .. describe_difference(message, original), false end
  local content_digest = string.gsub(original.digest, "%-%x+%-%x+%-%d$", "")
  local has_same_content = content_digest == message.digest or content_digest == message.former_digest
  return original.id, not has_same_content
end

--@define deduplicate
-- Return the new messages, the duplicates and the conflicts. The last two are {index, original id, …}.
-- The messages whose ids are in `stored_ids` or whose groups are in `blocked_groups` are left out. If such a message
-- is a duplicate, its `original_id` is set.
--@include find_original
local function deduplicate(shard, messages, stored_ids, blocked_groups)
  local new_messages = {}
  local duplicates = {}
  local conflicts = {}
  local seen = {}
  for _, message in ipairs(messages) do
    local is_blocked = blocked_groups[message.group]
    -- A stored original has its key until its window ends. Without the key, it was a duplicate or has been cancelled.
    if stored_ids[message.id] and (message.window_end or 0) > shard.now_ms then message.is_discarded = true end
    -- Even a message that is already stored must get into `seen`, in case its dedup key has expired since.
    local original_id, is_conflict
    if message.dedup_key ~= "" and not is_blocked then
      original_id, is_conflict = find_original(shard, message, seen)
    end
    if stored_ids[message.id] or is_blocked then
      -- Already stored by an earlier call, or waiting for its group to be restored.
      if not is_conflict then message.original_id = original_id end
    elseif original_id then
      local list = is_conflict and conflicts or duplicates
      list[#list + 1] = message.number
      list[#list + 1] = original_id
    else
      new_messages[#new_messages + 1] = message
    end
  end
  return new_messages, duplicates, conflicts
end

--@define link_duplicates
-- Link the ids of duplicate tasks to their originals, so that an id that `enqueue()` has already returned leads to
-- the original's result. `duplicates` is {message index from 0, original id, …}.
-- Also count the duplicates whose original has another task, topic or group.
--@include increment_stat
--@include try_read
--@lazy find_kept_group
--@lazy link_tasks
-- Return the group in which the original of the duplicate `message` was published.
local function find_original_group(shard, message, original_id)
  -- The digest covers the group. If it wasn't compared, the original may be in another group.
  if not message.compares_digest then
    -- A task's record starts with its group.
    local recorded_group = try_read("LINDEX", shard.prefix .. ":result:" .. original_id, "0")
    local group = recorded_group or find_kept_group(shard, original_id)
    if group then return group end
    -- An ungrouped message has a group of its own, which is named after its id.
    if redis.call("EXISTS", shard.prefix .. ":q:" .. original_id) == 1 then return original_id end
  end
  local is_ungrouped = message.group == message.id
  if is_ungrouped then return original_id end
  return message.group
end

local function link_duplicates(shard, messages, duplicates)
  local links = {}
  local collisions = 0
  for offset = 1, #duplicates, 2 do
    local message = messages[duplicates[offset] + 1]
    local original_id, difference = string.match(duplicates[offset + 1], "^(%S*) ?(.*)$")
    if difference ~= "" then collisions = collisions + 1 end
    local needs_own_result = difference == "task" and string.sub(message.digest, -1) == "1"
    if message.needs_link or needs_own_result then
      local group = find_original_group(shard, message, original_id)
      local link = { id = message.id, target = original_id, group = group, kind = "duplicate" }
      if needs_own_result then
        link.fields = { "own_group", message.group, "body", message.body,
          "key", message.unscoped_key or message.dedup_key }
        link.ttl_ms = message.retention_ms
      end
      table.insert(links, link)
    end
  end
  if #links > 0 then link_tasks(shard, links) end
  increment_stat(shard, "collisions", collisions)
end

--@define prepare_shard
-- Type-check the keys that `append` needs for concurrent groups, and then promote the scheduled messages that are
-- due, which is the call's first write. Return whether some of them are still awaiting promotion.
--@include format_int
--@include read
--@include is_scheduled_due
--@lazy promote_before_publish
local function prepare_shard(shard, new_messages)
  for _, message in ipairs(new_messages) do
    local joins_now = message.hold or not message.wait_until_ms
    if joins_now and message.width ~= "" then
      read("HLEN", shard.prefix .. ":wide")
      for tier = 0, 4 do read("ZCARD", shard.prefix .. ":ready:" .. format_int(tier)) end
      break
    end
  end
  if shard.size.scheduled > 0 and is_scheduled_due(shard) then return promote_before_publish(shard) end
  return false
end

--@define stage_messages
-- Stage the messages that join their groups now; see append. The result also has `first_numbers`, the `number` of
-- each staged group's first message.
-- If `has_due_backlog` is true, this also sets `wait_until_ms` on ordinary messages, so store_messages schedules them.
--@include stage_message
local function stage_messages(shard, new_messages, has_due_backlog)
  local staged = { numbers = {}, groups = {}, tiers = "", elements = {}, holds = {}, widths = {}, first_numbers = {} }
  for index, message in ipairs(new_messages) do
    -- While due scheduled messages are still awaiting promotion, an ordinary message must not overtake them. It is
    -- scheduled behind them instead, 1 µs after the previous message; see defer_messages.
    if has_due_backlog and not message.hold and not message.wait_until_ms then
      message.wait_until_ms = shard.now + index / 1000
    end
    local joins_now = message.hold or not message.wait_until_ms
    if joins_now then
      local group_index = stage_message(staged, message.group, message.tier, message.element)
      local is_first_of_group = not staged.first_numbers[group_index]
      if is_first_of_group then
        staged.first_numbers[group_index] = message.number
        -- This is nil unless the message holds its group.
        staged.holds[group_index] = message.wait_until_ms
      end
      if message.width ~= "" then staged.widths[group_index] = message.width end
    end
  end
  return staged
end

--@define find_full_group
-- If a staged group would exceed `max_depth`, return the number of its first message and its current depth.
--@include read
local function find_full_group(shard, staged, max_depth)
  for group_index, group in ipairs(staged.groups) do
    local items = staged.elements[group_index]
    local added = 1 -- A single element isn't wrapped in a table.
    if type(items) == "table" then added = #items end
    local depth = read("LLEN", shard.prefix .. ":q:" .. group)
    if depth + added > max_depth then return staged.first_numbers[group_index], depth end
  end
  return nil
end

--@define store_messages
-- Append the staged messages, schedule those that aren't due, and store the dedup keys and task records. Wake a
-- worker if necessary, and return how many groups became claimable.
--@include append
--@include format_int
--@include format_score
--@include encode_scheduled
--@include increment_stat
--@include wake_worker
--@lazy mark_for_migration
--@lazy create_task_record
local function schedule_message(shard, message)
  local due_ms = message.wait_until_ms
  -- Only a message that stage_messages has deferred is due at a fraction of a millisecond.
  local is_whole_ms = due_ms % 1 == 0
  local score = is_whole_ms and format_int(due_ms) or format_score(due_ms)
  redis.call("ZADD", shard.prefix .. ":scheduled", score, message.id)
  if message.hold then -- Already in its group.
    redis.call("HSET", shard.prefix .. ":scheduled:held", message.id, message.group)
  else
    redis.call("HSET", shard.prefix .. ":scheduled:data", message.id,
      encode_scheduled(message.group, message.tier, message.width, message.element))
    -- During resharding, the scheduled message must move with its group.
    if shard.move then
      mark_for_migration(shard, message.group, "scheduled " .. message.id, format_score(due_ms))
    end
  end
  if message.dedup_key ~= "" then
    -- `cancel` needs this to free the dedup key.
    redis.call("HSET", shard.prefix .. ":scheduled:dedup", message.id, message.dedup_key)
  end
end

local function store_messages(shard, new_messages, staged, arrival)
  local claimable = append(shard, staged, arrival)
  -- `append` sets `has_free_slot` if a width lets a concurrent group start another message; see offer_slot.
  local should_wake = claimable > 0 or shard.has_free_slot
  local earliest_due
  if shard.size.scheduled > 0 then
    local _, earliest_score = unpack(redis.call("ZRANGE", shard.prefix .. ":scheduled", 0, 0, "WITHSCORES"))
    earliest_due = tonumber(earliest_score or "")
  end
  for _, message in ipairs(new_messages) do
    if message.wait_until_ms then
      schedule_message(shard, message)
      -- A worker must shorten its wait for a new earliest due time.
      if not earliest_due or message.wait_until_ms < earliest_due then should_wake = true end
    end
    -- The dedup window of a row that has waited in the outbox may already be over.
    if message.dedup_key ~= "" and message.window_end > shard.now_ms then
      redis.call("SET", shard.prefix .. ":dedup:" .. message.dedup_key, message.id .. message.digest, "PX",
        format_int(message.window_end - shard.now_ms))
    end
    if message.result_ms then create_task_record(shard, message.id, message.group, message.body, message.result_ms) end
  end
  increment_stat(shard, "published", #new_messages)
  if should_wake then wake_worker(shard) end
  return claimable
end

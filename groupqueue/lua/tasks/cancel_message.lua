-- cancel_message: remove a message wherever it waits, or ask a leased task to stop.
-- FLAGS allow-oom
-- KEYS[1] prefix        routing key of the shard
-- ARGV[1] group         string
-- ARGV[2] id            string   message id
-- ARGV[3] retention_ms  integer  how long to keep a task's result; "" if the message isn't a task
-- ARGV[4] may_stop      0 | 1    whether to ask a leased task to stop
-- ARGV[5] source        string   "outbox" or "durable" if the message has a row, "caller" if only the caller has it,
--                                otherwise ""
-- ARGV[6] database      string   name of the database that has the row, or ""
-- ARGV[7] body          bytes    the message's body, for the result of an unsent task; "" to store no such result
-- ARGV[8] cursor        string   from the last reply for this message or a later one of its group; "" at first
-- ARGV[9] operation     string   unique id, used to detect retries
-- ARGV[10] keeps_merged 0 | 1    1 to leave a task that has superseded other calls
-- ARGV[11] may_be_merged 0 | 1   1 for a task that coalesces, which is then also left if the shard can't tell
-- ARGV[12] dedup_ms     integer  the longest that a task's dedup key can last
-- ARGV[13] asks_only    0 | 1    1 to change nothing unless the task is leased. "removed" then stands for any earlier
--                                cancellation
-- ARGV[14] topic        string   the message's topic or task, to cancel it despite a lease if that is paused; or ""
-- Reply {"ok" | "removed" (a task, by an earlier call) | "leased" | "merged" | "gone" | "more", cursor}
--   cursor  "<number of leading messages left to search> <version>"; the search restarts if the version has changed
-- Invariants: see "Cancellation" in README.md. Retries are idempotent. The group is searched backwards, about 2,000
-- messages or 4 MB per call, so that removing other messages skips nothing.
--@include open_shard
--@include read
--@include try_read
--@include format_int
--@include increment
--@include increment_stat
--@include format_score
--@include reset_read_budget
--@include get_scan_version
--@include get_lease_name
--@include get_batch_size
--@include get_tier
--@include clear_head_state
--@include clear_halt
--@include reduce_or_clear_cascade
--@include place_groups
--@include wake_worker
--@include delete_scheduled
--@include is_repeated
--@include record_call
--@include record_changes
--@include journal_finished
--@include record_removed
--@include forget_redrives
--@include unpack_kept
--@include create_task_record
--@include read_task_record
--@include write_task_record
--@include has_task_succeeded
--@include lacks_start_entry
--@include mark_cancelled
--@include is_cancelled
--@lazy find_topic_pause
--@lazy mark_for_migration
--@lazy may_have_lost_mark
--@include parse_scheduled_element
local CHUNK_SIZE = 16 -- Small, because messages can be large.
-- A worker starts no further message of a lease that is this old. See MAX_RUN_SECONDS in worker/execution.
local MAX_RUN_MS = 1200

local group = ARGV[1]
local id = ARGV[2]
local retention_ms = ARGV[3]
local may_stop = ARGV[4] == "1"
local source = ARGV[5]
local database = ARGV[6]
local body = ARGV[7]
local cursor = ARGV[8]
local operation = ARGV[9]
local keeps_merged = ARGV[10] == "1"
local may_be_merged = ARGV[11] == "1"
local dedup_ms = ARGV[12]
local asks_only = ARGV[13] == "1"
local topic = ARGV[14]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "meta",
  "scheduled", "scheduled:data", "scheduled:dedup", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local is_task = retention_ms ~= ""
local lease_name = get_lease_name(shard, group, id) -- The group, or the message's own subgroup in a concurrent group.
local list = prefix .. ":q:" .. lease_name
local relayed = prefix .. ":relayed:" .. database
local task_key = prefix .. ":task:" .. id
local token = try_read("GET", prefix .. ":lock:" .. lease_name)

-- Return whether the shard has a record of receiving the message from the database: in `relayed:<database>` for an
-- outbox row, or in `kept:<database>` for the row of a durable queue.
local function was_received()
  return read("ZSCORE", relayed, id) or read("HMGET", prefix .. ":kept:" .. database, id)[1]
end

-- Return whether the task has superseded other calls, or may have done so before the shard lost that information.
local function counts_as_merged(is_unsent)
  if may_be_merged then
    -- The shard may have had this message and lost it, together with its `merged` field.
    local may_await_restore = is_unsent and source == "durable"
    if may_await_restore or may_have_lost_mark(shard, id) then return true end
  end
  return redis.call("HEXISTS", task_key, "merged") == 1
end

-- Return the dedup key that the message occupies while it is scheduled, or nil. Another message may have reused it.
local function find_dedup_key()
  local name = redis.call("HGET", prefix .. ":scheduled:dedup", id)
  if not name then return nil end
  local key = prefix .. ":dedup:" .. name
  local owner_id = string.sub(read("GET", key) or "", 1, ID_LENGTH)
  if owner_id ~= id then return nil end
  return key
end

-- Search the group. The result has the message's `position` (1 for the head) and `element` if it was found, and
-- otherwise `unread`, the number of leading messages that are left to search.
local function search(depth, version)
  local head = redis.call("LINDEX", list, "0")
  if head and string.sub(head, 1, ID_LENGTH) == id then return { position = 1, element = head } end
  local unread = depth
  local cursor_unread, cursor_version = string.match(cursor, "^(%d+) (.*)$")
  if cursor_version == version then unread = math.min(tonumber(cursor_unread), depth) end
  reset_read_budget(shard)
  while unread > 0 and shard.read_budget > 0 and shard.read_budget_bytes > 0 do
    local first = math.max(0, unread - CHUNK_SIZE)
    for index, element in ipairs(redis.call("LRANGE", list, format_int(first), format_int(unread - 1))) do
      if string.sub(element, 1, ID_LENGTH) == id then return { position = first + index, element = element } end
      shard.read_budget = shard.read_budget - 1
      shard.read_budget_bytes = shard.read_budget_bytes - #element
    end
    unread = first
  end
  return { unread = unread }
end

-- Record the start of a head's first delivery, if no worker has. Readers derive it from the lease, and the next
-- delivery would record it, but a cancelled task has no next delivery.
local function record_first_start(task_body)
  local deliveries = tonumber(redis.call("HGET", prefix .. ":attempts", lease_name) or "") or 0
  local ended_deliveries = token and deliveries - 1 or deliveries
  local record = read_task_record(shard, id)
  local start = { id = id, group = group, body = task_body, status = "RUNNING", detail = "",
    ttl_ms = format_int(PENDING_TASK_TTL_MS) }
  if tonumber(token or "") and lacks_start_entry(shard, lease_name, record, token) then
    start.token = token
    start.holder = redis.call("HGET", prefix .. ":holders", lease_name) or "unknown"
    start.at_ms = math.min(shard.now_ms, math.floor(tonumber(token) / 1000)) -- A token is the claim's time in µs.
  elseif ended_deliveries > 0 and not record[TASK_RECORD_FIRST_ENTRY] then -- The first delivery has crashed.
    start.token = "1" -- Older than any lease. Readers take 0 for the token of a group without a lease.
    start.holder = "unknown"
  else
    return
  end
  write_task_record(shard, record, start)
end

-- Make sure that a task has a record, unless it stores no result. Call this while a head still has its `attempts`.
local function keep_record(task_body, is_head)
  if not is_task or tonumber(retention_ms) <= 0 then return end
  create_task_record(shard, id, group, task_body, retention_ms)
  if is_head then record_first_start(task_body) end
end

-- Store a task's cancellation, so that its result shows it. `state` is "asked" (to stop) or "removed".
local function mark_task(state)
  if shard.move then mark_for_migration(shard, group, "key task:" .. id) end
  redis.call("HSET", task_key, "group", group, "retention", retention_ms, "dedup", dedup_ms)
  mark_cancelled(shard, id, state)
end

-- Cancel a message that the shard hasn't received.
local function cancel_unsent()
  local has_row = source ~= "caller"
  if has_row then
    -- Record the message as received, so that a sender that has already read the row skips it. A negative score means
    -- that the row hasn't been deleted yet.
    redis.call("ZADD", relayed, format_int(-shard.now_ms), id)
    -- For a durable queue, also add the id to `kept:<database>` and journal it as finished, so that its row is deleted.
    if source == "durable" then unpack_kept(shard, database, id, group, "finished") end
    if shard.move then -- During resharding, both entries migrate with the group. "+inf" sends an entry last.
      mark_for_migration(shard, group, "relayed " .. id .. database)
      mark_for_migration(shard, group, "kept " .. id, "+inf")
    end
  end
  record_call(shard, operation, "1")
  if is_task and body ~= "" then
    keep_record(body)
    mark_task("removed")
  end
end

-- A lease covers the head, or the first messages if it is a batch.
local function is_leased(position)
  return redis.call("EXISTS", prefix .. ":lock:" .. lease_name) == 1 and position <= get_batch_size(shard, lease_name)
end

-- Return whether a leased message can't start, because the claim has told its worker that the topic is paused.
local function is_claimed_during_pause(position)
  local pause = topic ~= "" and find_topic_pause(shard, topic)
  local paused_ms = pause and tonumber(string.match(pause, "\t(%d+)\t") or "")
  local claimed_ms = math.floor((tonumber(token or "") or 0) / 1000) -- A token is the claim's time in µs.
  if not paused_ms or claimed_ms <= paused_ms then return false end
  -- A worker checks the head at once, but a later message only when its turn comes, perhaps after the pause.
  return position == 1 or shard.now_ms - claimed_ms > MAX_RUN_MS
end

-- Expire a leased message, so that no worker of any version delivers it again.
local function mark_element(position, element)
  -- Replacing the element with LSET would need another ACL permission.
  local elements = redis.call("LPOP", list, format_int(position))
  elements[position] = string.sub(element, 1, PUBLISHED_END) .. CANCELLED_EXPIRY .. string.sub(element, BODY_START)
  for index = position, 1, -1 do redis.call("LPUSH", list, elements[index]) end
  journal_finished(shard, id) -- A restored message would lack the mark.
end

local function ask_to_stop(position, element)
  mark_element(position, element)
  keep_record(string.sub(element, BODY_START), position == 1)
  mark_task("asked")
end

-- Cancel a leased message that can't start. It leaves its group when the lease ends.
local function cancel_unstarted(position, element)
  mark_element(position, element)
  keep_record(string.sub(element, BODY_START))
  record_call(shard, operation, "1")
  if is_task then mark_task("removed") end
end

-- Remove an unleased message from a group of `depth` messages. If it was the head, let the group continue.
local function remove_from_group(position, element, depth)
  local is_behind = position > 1
  record_removed(shard, lease_name, { element }, "cancelled", is_behind)
  local tier = get_tier(shard, lease_name)
  local direction = position > depth / 2 and "-1" or "1" -- Search from the nearer end.
  redis.call("LREM", list, direction, element)
  increment(prefix .. ":backlog", tier, "-1")
  reduce_or_clear_cascade(shard, lease_name, 1, position) -- The message may have been waiting to be dead-lettered.
  if is_behind then return end
  clear_head_state(shard, { lease_name })
  redis.call("HDEL", prefix .. ":holders", lease_name) -- Left by an expired lease.
  clear_halt(shard, lease_name)
  local due = format_score(shard.now)
  local remaining = depth - 1
  place_groups(shard, { { lease_name, tier, due, remaining } })
  wake_worker(shard)
end

-- The last steps for any message that was stored in the shard.
local function finish_removal(dedup_key)
  delete_scheduled(shard, { id })
  forget_redrives(shard, { id })
  if dedup_key then redis.call("DEL", dedup_key) end
  increment_stat(shard, "cancelled", 1)
  record_changes(shard, CHANGE_FINISHED, { id })
  record_call(shard, operation, "1")
  if is_task then mark_task("removed") end
end

-- Ask the task to stop if it is leased, and return the reply's status.
local function ask_if_leased(cancel_state)
  local leased_count = token and get_batch_size(shard, lease_name) or 0
  for position = 1, leased_count do
    local element = read("LINDEX", list, format_int(position - 1)) or ""
    if string.sub(element, 1, ID_LENGTH) == id and not has_task_succeeded(shard, id) then
      if keeps_merged and counts_as_merged(false) then return "merged" end
      ask_to_stop(position, element)
      return "leased"
    end
  end
  return cancel_state and "removed" or "gone"
end

if is_repeated(shard, operation, "1") then return { "ok", cursor } end
local cancel_state = read("HMGET", task_key, "cancel")[1]
if cancel_state == "removed" then return { "removed", cursor } end
read("LLEN", prefix .. ":result:" .. id) -- Check the type before the first write.
if asks_only then return { ask_if_leased(cancel_state), "" } end
if has_task_succeeded(shard, id) then return { "gone", "" } end
local is_unsent = source ~= "" and not was_received()
if keeps_merged and counts_as_merged(is_unsent) then return { "merged", "" } end

-- The search must restart if a redrive shifts the messages, or if a sender appends this message behind the cursor.
local version = get_scan_version(shard)
if is_unsent then version = "unsent " .. version end
local depth = read("LLEN", list)
local dedup_key = find_dedup_key() -- This checks a type, so it precedes the first write.

local scheduled = redis.call("HGET", prefix .. ":scheduled:data", id)
if scheduled then
  local element = parse_scheduled_element(scheduled)
  local is_behind = true -- It isn't the head, so the head's attempts don't belong in its history entry.
  record_removed(shard, lease_name, { element }, "cancelled", is_behind)
  keep_record(string.sub(element, BODY_START))
  finish_removal(dedup_key)
  return { "ok", "" }
end

local found = search(depth, version)
local next_cursor = format_int(found.position or found.unread) .. " " .. version
if not found.element then
  if found.unread > 0 then return { "more", next_cursor } end
  if not is_unsent then return { "gone", next_cursor } end
  cancel_unsent()
  return { "ok", next_cursor }
end
if is_leased(found.position) then
  if is_claimed_during_pause(found.position) then
    if is_cancelled(found.element) then return { "removed", next_cursor } end
    cancel_unstarted(found.position, found.element)
    return { "ok", next_cursor }
  end
  if is_task and may_stop then ask_to_stop(found.position, found.element) end
  return { "leased", next_cursor }
end
keep_record(string.sub(found.element, BODY_START), found.position == 1)
remove_from_group(found.position, found.element, depth)
finish_removal(dedup_key)
return { "ok", next_cursor }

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
-- ARGV[7] body          bytes    the message's body if there is a `source`, or ""
-- ARGV[8] cursor        string   from the last reply for this message or a later one of its group; "" at first
-- ARGV[9] operation     string   unique id, used to detect retries
-- ARGV[10] keeps_merged 0 | 1    1 to leave a task that has superseded other calls
-- ARGV[11] may_be_merged 0 | 1   1 for a task that coalesces, which is then also left if the shard can't tell
-- Reply {"ok" | "removed" (a task, by an earlier call) | "leased" | "merged" | "gone" | "more", cursor}
-- Invariants: see "Cancellation" in README.md. Retries are idempotent. The group is searched backwards, about 2,000
-- messages or 4 MB per call, so that removing other messages skips nothing.
--@include open_shard
--@include read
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
--@include decrement_doomed
--@include place_groups
--@include wake_worker
--@include delete_scheduled
--@include is_repeated
--@include record_call
--@include record_changes
--@include record_removed
--@include unpack_kept
--@include create_task_record
--@include mark_cancelled
--@lazy mark_for_migration
--@lazy may_have_lost_mark
local CHUNK_SIZE = 16 -- Small, because messages can be large.

local group, id, retention_ms, may_stop = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4] == "1"
local source, database, body, cursor, operation = ARGV[5], ARGV[6], ARGV[7], ARGV[8], ARGV[9]
local keeps_merged = ARGV[10] == "1"
local may_be_merged = ARGV[11] == "1"
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "meta",
  "scheduled", "scheduled:data", "scheduled:dedup", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, name = shard.prefix, get_lease_name(shard, group, id)
local list, relayed = prefix .. ":q:" .. name, prefix .. ":relayed:" .. database
if is_repeated(shard, operation, "1") then return { "ok", cursor } end
if read("HMGET", prefix .. ":task:" .. id, "cancel")[1] == "removed" then return { "removed", cursor } end
if string.find(read("LINDEX", prefix .. ":result:" .. id, "-1") or "", "^%d+ SUCCESSFUL ") then return { "gone", "" } end
local is_unsent = source ~= "" and not read("ZSCORE", relayed, id)
  and not read("HMGET", prefix .. ":kept:" .. database, id)[1]
if keeps_merged then
  local may_await_restore = is_unsent and source == "durable"
  local is_uncertain = may_be_merged and (may_await_restore or may_have_lost_mark(shard, id))
  if is_uncertain or redis.call("HEXISTS", prefix .. ":task:" .. id, "merged") == 1 then return { "merged", "" } end
end
-- A redrive shifts the messages, and a sender may append this one behind the cursor.
local version, depth = (is_unsent and "unsent " or "") .. get_scan_version(shard), read("LLEN", list)
local dedup_key = redis.call("HGET", prefix .. ":scheduled:dedup", id)
local dedup_record = dedup_key and read("GET", prefix .. ":dedup:" .. dedup_key)

-- Return the message's position and element, or else the number of messages that are still unread.
local function search()
  local head = redis.call("LINDEX", list, "0")
  if head and string.sub(head, 1, ID_LENGTH) == id then return 1, head end
  local unread, cursor_version = string.match(cursor, "^(%d+) (.*)$")
  unread = cursor_version == version and math.min(tonumber(unread), depth) or depth
  reset_read_budget(shard)
  while unread > 0 and shard.read_budget > 0 and shard.read_budget_bytes > 0 do
    local first = math.max(0, unread - CHUNK_SIZE)
    for index, element in ipairs(redis.call("LRANGE", list, format_int(first), format_int(unread - 1))) do
      if string.sub(element, 1, ID_LENGTH) == id then return first + index, element end
      shard.read_budget, shard.read_budget_bytes = shard.read_budget - 1, shard.read_budget_bytes - #element
    end
    unread = first
  end
  return unread
end

local function mark(new_state, element)
  if new_state == "removed" then record_call(shard, operation, "1") end
  if not retention_ms then return end
  if retention_ms > 0 then
    create_task_record(shard, id, group, element and string.sub(element, BODY_START) or body, ARGV[3])
  end
  if shard.move then mark_for_migration(shard, group, "key task:" .. id) end
  redis.call("HSET", prefix .. ":task:" .. id, "group", group, "retention", ARGV[3])
  mark_cancelled(shard, id, new_state)
end

-- Claims of every release drop an expired message. LSET would need another ACL permission.
local function expire_leased(position, element)
  local elements = redis.call("LPOP", list, format_int(position))
  elements[position] = string.sub(element, 1, PUBLISHED_END) .. CANCELLED_EXPIRY .. string.sub(element, BODY_START)
  for index = position, 1, -1 do redis.call("LPUSH", list, elements[index]) end
end

local function remove_from_group(position, element)
  local tier = get_tier(shard, name)
  redis.call("LREM", list, position > depth / 2 and "-1" or "1", element)
  increment(prefix .. ":backlog", tier, "-1")
  decrement_doomed(shard, name, 1, position)
  if position > 1 then return end
  clear_head_state(shard, { name })
  redis.call("HDEL", prefix .. ":holders", name) -- Left by an expired lease.
  clear_halt(shard, name)
  place_groups(shard, { { name, tier, format_score(shard.now), depth - 1 } })
  wake_worker(shard)
end

local data = redis.call("HGET", prefix .. ":scheduled:data", id)
local position, element = 0, data and string.sub(data, 11 + (tonumber(string.sub(data, 7, 10)) or 0))
if not data then position, element = search() end
cursor = data and "" or format_int(position) .. " " .. version
if not element then
  if position > 0 or not is_unsent then return { position > 0 and "more" or "gone", cursor } end
  -- A sender that has already read the row skips the message.
  if source ~= "caller" then redis.call("ZADD", relayed, format_int(-shard.now_ms), id) end
  if source == "durable" then unpack_kept(shard, database, id, group, "finished") end
  if shard.move and source ~= "caller" then
    mark_for_migration(shard, group, "relayed " .. id .. database)
    mark_for_migration(shard, group, "kept " .. id, "+inf")
  end
  mark("removed")
  return { "ok", cursor }
end
if not data and redis.call("EXISTS", prefix .. ":lock:" .. name) == 1 and position <= get_batch_size(shard, name) then
  if may_stop and retention_ms then
    expire_leased(position, element)
    mark("asked", element)
  end
  return { "leased", cursor }
end
record_removed(shard, name, { element }, "cancelled", position ~= 1)
if not data then remove_from_group(position, element) end
delete_scheduled(shard, { id })
if dedup_record and string.sub(dedup_record, 1, ID_LENGTH) == id then redis.call("DEL", prefix .. ":dedup:" .. dedup_key) end
increment_stat(shard, "cancelled", 1)
record_changes(shard, "F", { id })
mark("removed", element)
return { "ok", cursor }

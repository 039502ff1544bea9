-- purge_to_cutoff: delete the messages that a group had when a cutoff was read, and keep later ones.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string
-- ARGV[2] cutoff     string  from `explain`; see get_purge_cutoff
-- ARGV[3] operation  string  unique id, used to detect retries
-- ARGV[4] leased     keep | delete  what happens to leased messages and their leases; see record_purged
-- Reply {messages deleted, {id of a leased message that was kept, …}} | {0} if the messages can no longer be told apart
--   from later messages, or if there are too many of both kinds to separate them in one call.
-- Invariants: the cutoff identifies the group's last message at the time, and "covers" everything up to that message.
-- Only a redrive can insert other messages before it. The search for it reads at most 1,000 messages or 4 MB. The
-- scheduling records of holding messages beyond the first 1,000 are removed when they are due.
-- With keep, the group is paused if later messages wait behind a failed head, because they would run without it.
--@include open_shard
--@include format_int
--@include format_score
--@include increment
--@include increment_stat
--@include get_tier
--@include get_subgroups
--@include get_purge_cutoff
--@include checksum_id
--@include reset_read_budget
--@include read_window
--@include delete_group
--@include delete_scheduled
--@include clear_head_state
--@include clear_halt
--@include reduce_or_clear_cascade
--@include place_groups
--@include wake_worker
--@include is_repeated
--@include record_call
--@include record_kept_ids
--@include list_kept_ids
--@include parse_purge_cutoff
--@include count_leased
--@include record_purged
--@include delete_behind_lease
--@include parse_pause_record
--@include record_control
--@lazy mark_for_migration
local MAX_SEARCHED = 1000
local MAX_SEARCHED_BYTES = 4194304
local MAX_MOVED = 10000
local MAX_MOVED_BYTES = 33554432
local PUSH_CHUNK_SIZE = 1000
local PAUSE_REASON = "its failed message was deleted, and newer ones would run without it"

local group = ARGV[1]
local cutoff = parse_purge_cutoff(ARGV[2])
local operation = ARGV[3]
local keeps_leased = ARGV[4] == "keep"
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local list = prefix .. ":q:" .. group
if is_repeated(shard, operation, "1") then
  -- The first call stored its reply, which is at least 1, as its sequence number; see the end of this script.
  return { redis.call("GET", prefix .. ":publisher:" .. operation), list_kept_ids(shard, operation, { group }) }
end
local current = get_purge_cutoff(shard, group) -- The same fields as `cutoff`, but as they are now.
-- Resharding since the cutoff may have moved the group here, and the redrive counts of two shards can't be compared.
if not cutoff or cutoff.layout_version ~= current.layout_version then return { 0 } end

-- Return how many messages of the list are covered, or nil if that is unknown.
-- `depth` is the length of the list, and `last_checksum` identifies its last message; see _purge.lua.
local function count_covered()
  if cutoff.depth == 0 then
    -- The cutoff only covers subgroups. If they have changed, one of them may hold a later message.
    if current.subgroups_checksum ~= cutoff.subgroups_checksum then return nil end
    return 0
  end
  -- Search for the cutoff's last message. Every finished head has moved it one position towards the front.
  local highest_position = math.min(current.depth, cutoff.depth)
  local lowest_position = math.max(1, highest_position - MAX_SEARCHED + 1)
  local bytes = 0
  for position = highest_position, lowest_position, -1 do
    local element = redis.call("LINDEX", list, format_int(position - 1))
    if checksum_id(element) == cutoff.last_checksum then return position end
    bytes = bytes + #element
    if bytes > MAX_SEARCHED_BYTES then break end
  end
  return nil
end

-- Return the ids of the first `count` messages, or of as many as one call may read.
local function read_first_ids(count)
  reset_read_budget(shard)
  local headers = read_window(shard, group)
  local ids = {}
  for position = 1, math.min(count, #headers) do
    ids[position] = string.sub(headers[position], 1, ID_LENGTH)
  end
  return ids
end

-- Return whether any of the messages has been redriven. `names` are ids or subgroups, whose names end in an id.
local function any_redriven(names)
  for _, name in ipairs(names) do
    if redis.call("EXISTS", prefix .. ":redriven:" .. string.sub(name, -ID_LENGTH)) == 1 then return true end
  end
  return false
end

-- Return whether a redrive since the cutoff may have put a message among the messages that would be deleted.
local function may_include_redriven(covered, ids, subgroups)
  -- During resharding, equal counts prove nothing, because the cutoff may have been read from another shard.
  local has_same_redrive_count = current.redriven == cutoff.redriven
  if has_same_redrive_count and not shard.move then return false end
  if #ids < covered then return true end -- There are too many messages to check.
  return any_redriven(ids) or any_redriven(subgroups)
end

-- Return whether trim_list would have to read too many messages or bytes.
local function is_too_large_to_trim(covered)
  local moved = math.min(covered, current.depth - covered)
  if moved == 0 then return false end
  if moved > MAX_MOVED then return true end
  local estimated_message_bytes = #redis.call("LINDEX", list, "-1")
  return moved * estimated_message_bytes > MAX_MOVED_BYTES
end

-- LTRIM would need another ACL permission, so either pop the covered messages or rebuild the list from the later
-- messages, whichever are fewer.
local function trim_list(covered)
  if covered <= current.depth - covered then
    redis.call("LPOP", list, format_int(covered))
    return
  end
  local later = redis.call("LRANGE", list, format_int(covered), format_int(current.depth - 1))
  redis.call("UNLINK", list)
  for start = 1, #later, PUSH_CHUNK_SIZE do
    local stop = math.min(start + PUSH_CHUNK_SIZE - 1, #later)
    redis.call("RPUSH", list, unpack(later, start, stop))
  end
end

-- Delete the covered messages of the list, with the head's lease and state. Any later messages become due.
local function delete_covered(covered)
  local tier = get_tier(shard, group)
  trim_list(covered)

  -- The lease, crash evidence, counters and halt all belonged to the deleted head.
  redis.call("DEL", prefix .. ":lock:" .. group, prefix .. ":batch:" .. group, prefix .. ":blame:" .. group)
  redis.call("HDEL", prefix .. ":holders", group)
  clear_head_state(shard, { group })
  clear_halt(shard, group)
  -- If the group is being dead-lettered, `doomed` counts its first messages that have yet to be moved. Subtract the
  -- deleted messages, so that later messages aren't dead-lettered in their place.
  reduce_or_clear_cascade(shard, group, covered)

  local due = format_score(shard.now)
  local remaining = current.depth - covered
  local placement = { group, tier, due, remaining }
  place_groups(shard, { placement }) -- If no messages remain, this removes the group from its ready set.
  increment(prefix .. ":backlog", tier, format_int(-covered))
end

-- Return whether messages that the operator hasn't seen are only held back by a failed head.
local function would_release_later(covered, leased)
  if covered == 0 or covered == current.depth then return false end
  -- The messages of these groups are independent; see core/generated_groups.py.
  if string.find(group, "^groupqueue:concurrency:") or string.find(group, "^groupqueue:coalesce:") then return false end
  local record = redis.call("HGET", prefix .. ":paused", group)
  if record then return not parse_pause_record(record).pause end -- A pause outlasts the purge.
  if redis.call("HEXISTS", prefix .. ":failures", group) == 1 then return true end
  -- Timeouts and crashes aren't counted as failures, and a crash may leave no error either.
  local deliveries = tonumber(redis.call("HGET", prefix .. ":attempts", group) or "") or 0
  local has_earlier_delivery = deliveries > math.min(leased, 1)
  return has_earlier_delivery or (redis.call("HGET", prefix .. ":errors", group) or "") ~= ""
end

-- Like pause.lua, but this replaces any halt.
local function pause()
  local record = "paused " .. format_int(shard.now_ms) .. " " .. PAUSE_REASON
  shard.size.paused = shard.size.paused + redis.call("HSET", prefix .. ":paused", group, record)
  redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, group), "XX", "+inf", group)
  local is_removed = false
  record_control(shard, CONTROL_PAUSE .. group, is_removed)
  if shard.move then mark_for_migration(shard, group) end
end

local covered = count_covered()
if not covered then return { 0 } end
local ids = read_first_ids(covered)
-- Subgroups come from the front of the list, so all of them are covered too.
local subgroups = get_subgroups(shard, group)
if may_include_redriven(covered, ids, subgroups) or is_too_large_to_trim(covered) then return { 0 } end

local deleted = covered
local kept_ids = {}
local leased = keeps_leased and count_leased(shard, group) or 0
if keeps_leased and would_release_later(covered, leased) then pause() end
record_purged(shard, group, leased, covered, keeps_leased)
if leased > 0 then
  deleted = delete_behind_lease(shard, group, leased, covered, trim_list, kept_ids)
elseif covered > 0 then
  delete_covered(covered)
end
-- A message that was published with `hold` is in the list, but also has scheduling records.
if covered > 0 and shard.size.holding > 0 then delete_scheduled(shard, ids) end
if covered < current.depth then wake_worker(shard) end
for _, subgroup in ipairs(subgroups) do
  if keeps_leased and count_leased(shard, subgroup) > 0 then
    table.insert(kept_ids, string.sub(subgroup, -ID_LENGTH))
  else
    record_purged(shard, subgroup, 0, 1, keeps_leased)
    deleted = deleted + delete_group(shard, subgroup)
  end
end
increment_stat(shard, "purged", deleted)
-- Store the count in place of a sequence number, so that a retry can give the same reply.
if deleted > 0 then record_call(shard, operation, format_int(deleted)) end
record_kept_ids(shard, operation, kept_ids)
return { deleted, kept_ids }

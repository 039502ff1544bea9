-- purge_to_cutoff: delete the messages that a group had when a cutoff was read, and keep later ones.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] group      string
-- ARGV[2] cutoff     string  from `explain`; see get_purge_cutoff
-- ARGV[3] operation  string  unique id, used to detect retries
-- Reply {messages deleted}; 0 if the messages can no longer be told apart from later ones, or if both
--   are too many to separate in one call
-- Invariants: only a redrive inserts messages before the last one, so without a redrive everything up to that
-- message is covered by the cutoff. The search for it reads at most 1,000 messages or 4 MB. The scheduling
-- records of holding messages beyond the first 1,000 are removed when they are due.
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
--@include decrement_doomed
--@include place_groups
--@include wake_worker
--@include is_repeated
--@include record_call
local MAX_SEARCHED, MAX_SEARCHED_BYTES = 1000, 4194304
local MAX_MOVED, MAX_MOVED_BYTES = 10000, 33554432

local group, cutoff, operation = ARGV[1], ARGV[2], ARGV[3]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, list = shard.prefix, shard.prefix .. ":q:" .. group
if is_repeated(shard, operation, "1") then return { redis.call("GET", prefix .. ":publisher:" .. operation) } end
local old_depth, old_last, old_started, old_redriven, old_layout =
  string.match(cutoff, "^(%d+):(%d+):(%d+):(%d+):(%d+)$")
local depth, _, started, redriven, layout = unpack(get_purge_cutoff(shard, group))
if layout ~= old_layout then return { 0 } end
depth, old_depth = tonumber(depth), tonumber(old_depth)

-- Return how many messages of the list are covered, or nil if that is unknown.
local function count_covered()
  if old_depth == 0 then return started == old_started and 0 or nil end
  local last, bytes = math.min(depth, old_depth), 0
  for position = last, math.max(1, last - MAX_SEARCHED + 1), -1 do
    local element = redis.call("LINDEX", list, format_int(position - 1))
    if checksum_id(element) == tonumber(old_last) then return position end
    bytes = bytes + #element
    if bytes > MAX_SEARCHED_BYTES then break end
  end
  return nil
end

local count, subgroups, ids = count_covered(), get_subgroups(shard, group), {}
if not count then return { 0 } end
reset_read_budget(shard)
for position, header in ipairs((read_window(shard, group))) do
  if position <= count then ids[position] = string.sub(header, 1, ID_LENGTH) end
end

local function any_redriven(names)
  for _, name in ipairs(names) do
    if redis.call("EXISTS", prefix .. ":redriven:" .. string.sub(name, -ID_LENGTH)) == 1 then return true end
  end
  return false
end
-- During resharding, the cutoff may hold the redrive count of another shard.
if (redriven ~= old_redriven or shard.move) and (#ids < count or any_redriven(ids) or any_redriven(subgroups)) then
  return { 0 }
end

-- LTRIM would need another ACL permission, so pop the covered messages or rebuild the list from the later ones.
local moved = math.min(count, depth - count)
if moved > MAX_MOVED or (moved > 0 and moved * #redis.call("LINDEX", list, "-1") > MAX_MOVED_BYTES) then
  return { 0 }
end
local function remove_covered()
  if moved == count then return redis.call("LPOP", list, format_int(count)) end
  local later = redis.call("LRANGE", list, format_int(count), format_int(depth - 1))
  redis.call("UNLINK", list)
  for start = 1, #later, 1000 do redis.call("RPUSH", list, unpack(later, start, math.min(start + 999, #later))) end
end

if count > 0 then
  local tier = get_tier(shard, group)
  remove_covered()
  if shard.size.holding > 0 then delete_scheduled(shard, ids) end
  redis.call("DEL", prefix .. ":lock:" .. group, prefix .. ":batch:" .. group, prefix .. ":blame:" .. group)
  redis.call("HDEL", prefix .. ":holders", group)
  clear_head_state(shard, { group })
  clear_halt(shard, group)
  decrement_doomed(shard, group, count)
  place_groups(shard, { { group, tier, format_score(shard.now), depth - count } })
  increment(prefix .. ":backlog", tier, format_int(-count))
end
if count < depth then wake_worker(shard) end
for _, subgroup in ipairs(subgroups) do count = count + delete_group(shard, subgroup) end
increment_stat(shard, "purged", count)
if count > 0 then record_call(shard, operation, format_int(count)) end
return { count }

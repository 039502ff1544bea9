-- purge: throw a group's messages away, the leased ones too.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  groups, 1..100
-- then per group: group
-- Reply {groups that had messages, messages thrown away}
-- Invariants: lists are unlinked, which does not block the server; settling a purged message is stale; an
-- operator's pause stays. A call looks at a thousand messages with `hold`, of all groups; the records of
-- others go when they are due. It throws away a thousand started messages; the caller repeats the call for
-- more.
--@include open_shard
--@include format_int
--@include increment
--@include read
--@include get_tier
--@include increment_stat
--@include clear_group_state
--@include get_parent_group
--@include offer_slot
--@include try_read
--@include get_subgroups
--@include delete_scheduled
local MAX_SEEN = 1000

local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, count, groups, messages = shard.prefix, tonumber(ARGV[1]), 0, 0
for number = 1, count do read("LLEN", prefix .. ":q:" .. ARGV[number + 1]) end

-- Deletes the records of messages with `hold` whose groups were purged.
local function forget_held(is_purged)
  local ids, cursor, seen = {}, "0", 0
  repeat
    local page = redis.call("HSCAN", prefix .. ":scheduled:held", cursor, "COUNT", "500")
    cursor = page[1]
    for index = 1, #page[2], 2 do
      seen = seen + 1
      if is_purged[page[2][index + 1]] and #ids < MAX_SEEN then table.insert(ids, page[2][index]) end
    end
  until cursor == "0" or seen >= MAX_SEEN
  delete_scheduled(shard, ids)
end

local is_purged, seen = {}, 0
local function throw_away(group)
  local tier, depth = get_tier(shard, group), try_read("LLEN", prefix .. ":q:" .. group) or 0
  redis.call("UNLINK", prefix .. ":q:" .. group)
  clear_group_state(shard, group, tier)
  is_purged[group] = true
  if depth > 0 then increment(prefix .. ":backlog", tier, format_int(-depth)) end
  return depth
end

-- A member of `places:<group>` that was put there by hand would keep the key for ever.
local function forget_strays(wide)
  local lanes = prefix .. ":places:" .. wide
  if (try_read("ZCARD", lanes) or 0) == 0 then return end
  for _, member in ipairs(redis.call("ZRANGE", lanes, "0", MAX_SEEN - 1)) do
    if get_parent_group(member) ~= wide then redis.call("ZREM", lanes, member) end
  end
  offer_slot(shard, wide)
end

for number = 1, count do
  local group = ARGV[number + 1]
  local depth = throw_away(group)
  for _, started in ipairs(get_subgroups(shard, group)) do
    if seen == MAX_SEEN then break end
    seen, depth = seen + 1, depth + throw_away(started)
  end
  forget_strays(group)
  if depth > 0 then groups, messages = groups + 1, messages + depth end
end
if shard.size.held > 0 then forget_held(is_purged) end
increment_stat(shard, "purged", messages)
return { groups, messages }

-- set_tier: move a group with all its messages into another tier; its due moment stays.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] tier    0..4
-- ARGV[3] cursor  string  "0" at first, then what the last reply said, until "0"
-- Reply {"ok" | "empty", cursor}
-- Invariants: a group stands in exactly one tier, in whatever state it is. Of a wide group a call moves
-- about 500 started messages; one that is started meanwhile is in the new tier already.
--@include open_shard
--@include format_int
--@include increment
--@include read
--@include get_tier
--@include try_read
--@include has_flag
--@include get_parent_group
--@include wake_worker
local shard = open_shard(KEYS[1], { "prio", "paused", "ready:0", "ready:1", "ready:2", "ready:3",
  "ready:4" })
local prefix, group, tier = shard.prefix, ARGV[1], ARGV[2]
local is_known, is_moved
local function move(moved)
  local depth = try_read("LLEN", prefix .. ":q:" .. moved) or 0
  local known = redis.call("HGET", prefix .. ":prio", moved) -- of a wide group all may be started
  if depth == 0 and not known then return end
  local former = get_tier(shard, moved, known)
  is_known = true
  redis.call("HSET", prefix .. ":prio", moved, tier)
  if former == tier then return end
  is_moved = true
  if depth == 0 then return end
  local due = redis.call("ZSCORE", prefix .. ":ready:" .. former, moved)
  redis.call("ZREM", prefix .. ":ready:" .. former, moved)
  redis.call("ZADD", prefix .. ":ready:" .. tier, due or format_int(shard.now_ms), moved)
  increment(prefix .. ":backlog", former, format_int(-depth))
  increment(prefix .. ":backlog", tier, format_int(depth))
end
read("LLEN", prefix .. ":q:" .. group)
move(group)
local cursor, lanes = "0", prefix .. ":places:" .. group
if has_flag(shard, "wide") and try_read("ZCARD", lanes) then
  local page = redis.call("ZSCAN", lanes, ARGV[3], "COUNT", "500")
  cursor = page[1]
  for index = 1, #page[2], 2 do
    if get_parent_group(page[2][index]) == group then move(page[2][index]) end
  end
end
if is_moved then wake_worker(shard) end
return { is_known and "ok" or "empty", cursor }

-- whereabouts: where a group is while groups move: "here", "left", "between" two shards, or "closed" while its last
-- piece is under way.
--@include wide_of
--@include hash_of
--@lazy survived_failover
local CLOSED_AT_MOST_MS = 2000 -- the clock may go back

-- An earlier primary may have released a drained group, and sent its publishers to the new shard.
local function may_have_left(prefix, group)
  return survived_failover(redis.call("HGET", prefix .. ":move", "drained " .. group))
    and redis.call("EXISTS", prefix .. ":q:" .. group, prefix .. ":belongings:" .. group) == 0
end

local function whereabouts(shard, group)
  if shard.move.is_listing then return "here" end
  group = wide_of(group) or group
  local is_ours = hash_of(group) % shard.move.shards == shard.number
  if not (is_ours or redis.call("ZSCORE", shard.prefix .. ":leaving", group)) then return "left" end
  local until_ms = tonumber(redis.call("HGET", shard.prefix .. ":moving", group) or "")
  if not until_ms then return "here" end
  if may_have_left(shard.prefix, group) then return "left" end
  return until_ms > shard.now_ms and until_ms < shard.now_ms + CLOSED_AT_MOST_MS and "closed" or "between"
end

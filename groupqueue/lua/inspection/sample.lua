-- sample: read a weighted sample of the messages in groups, to estimate the backlog by topic.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] size    integer  approximate number of messages to read from the largest groups, and from the rest
-- Reply {{messages represented, {relative weight, element, …}}, …}, for each large group and each tier
-- Invariants: read-only. After 4 KB per requested message, each part of the reply gets only one element.
--@include open_shard
--@include format_int
--@include try_read
--@include get_tier
local MESSAGES_PER_LARGE_GROUP, BYTES_PER_MESSAGE, GOLDEN_RATIO, PRIME = 20, 4096, 0.6180339887, 7919

local size = tonumber(ARGV[1])
local shard = open_shard(KEYS[1], { "prio", "deep", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, parts, is_large, in_large_groups, draws = shard.prefix, {}, {}, {}, 0

-- Return an index from one of `count` equal slices of `total`. The offset varies, because topics often alternate,
-- and the slices are shuffled, because the byte limit may end the sample early.
local function pick(number, count, total)
  draws = draws + 1
  return format_int(math.floor((number * PRIME % count + draws * GOLDEN_RATIO % 1) * total / count))
end

local function new_part(share)
  return { rows = {}, bytes_left = share * BYTES_PER_MESSAGE }
end

local function sample_group(part, group, count)
  local list, elements = prefix .. ":q:" .. group, {}
  local depth = try_read("LLEN", list) or 0
  count = math.min(count, depth)
  while #elements < count and part.bytes_left > 0 do
    table.insert(elements, redis.call("LINDEX", list, pick(#elements, count, depth)))
    part.bytes_left = part.bytes_left - #elements[#elements]
  end
  for _, element in ipairs(elements) do
    table.insert(part.rows, math.floor(1000 * depth / #elements))
    table.insert(part.rows, element)
  end
  return depth
end

-- A sample of groups would usually miss the few that hold most of the messages.
local large = redis.call("ZRANGE", prefix .. ":deep", "0", format_int(math.floor(size / MESSAGES_PER_LARGE_GROUP)), "REV")
for _, group in ipairs(large) do
  local share, tier = math.ceil(size / #large), get_tier(shard, group)
  local part = new_part(share)
  local depth = sample_group(part, group, share)
  is_large[group], in_large_groups[tier] = true, (in_large_groups[tier] or 0) + depth
  table.insert(parts, { depth, part.rows })
end

for _, tier in ipairs({ "0", "1", "2", "3", "4" }) do
  local groups = shard.size["ready:" .. tier]
  local share = math.ceil(size * math.max(0.1, groups / math.max(1, groups, shard.size.prio)))
  local part, count = new_part(share), math.min(groups, share)
  for number = 1, count do
    local rank = pick(number, count, groups)
    local group = redis.call("ZRANGE", prefix .. ":ready:" .. tier, rank, rank)[1]
    if not is_large[group] then sample_group(part, group, math.ceil(share / count)) end
  end
  local messages = tonumber((try_read("HMGET", prefix .. ":backlog", tier) or {})[1] or "") or 0
  table.insert(parts, { math.max(0, messages - (in_large_groups[tier] or 0)), part.rows })
end
return parts

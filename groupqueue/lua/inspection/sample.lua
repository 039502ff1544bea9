-- sample: read a weighted sample of the messages in groups, to estimate the backlog by topic.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] size    integer  approximate number of messages to read from the largest groups, and from the rest
-- ARGV[2] seed    integer  selects one of the possible samples
-- Reply {{messages represented, {relative weight, element, …}}, …}, for each large group and each tier
-- Invariants: read-only. After 4 KB per requested message, each part of the reply gets only one element.
--@include open_shard
--@include format_int
--@include try_read
--@include get_tier
local MESSAGES_PER_LARGE_GROUP = 10
local BYTES_PER_MESSAGE = 4096
local MIN_TIER_FRACTION = 0.1 -- Of `size`, so that a tier with few groups still gets a useful sample.
local WEIGHT_SCALE = 1000 -- Redis truncates the numbers in a reply to integers.
local GOLDEN_RATIO = 0.6180339887 -- The fractional parts of its multiples spread evenly between 0 and 1.
local SHUFFLE_PRIME = 7919 -- Its multiples, modulo any smaller count, take each value once.

local size = tonumber(ARGV[1])
local seed = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "deep", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local is_large = {} -- The groups that have their own part of the reply.
local large_messages_by_tier = {} -- The number of messages in those groups.
local draws = seed -- Increases with each call of pick_index.

-- Return the index for pick `number`, when picking `count` of `total` items. The items are divided into `count` equal
-- slices, and each pick comes from a different slice.
local function pick_index(number, count, total)
  -- Shuffle the slices, because the byte limit may end the sample early.
  local slice = (number * SHUFFLE_PRIME) % count
  -- Vary the place within the slice. Topics often alternate, so a fixed step could always hit the same topic.
  draws = draws + 1
  local fraction = (draws * GOLDEN_RATIO) % 1
  return format_int(math.floor((slice + fraction) * total / count))
end

-- Start a part of the reply. Its rows are {relative weight, element, …}.
local function new_part(sample_size)
  return { rows = {}, bytes_left = sample_size * BYTES_PER_MESSAGE }
end

-- Add up to `count` of a group's messages to a part. Return the group's depth.
local function sample_group(part, group, count)
  local list = prefix .. ":q:" .. group
  local depth = try_read("LLEN", list) or 0
  count = math.min(count, depth)
  local elements = {}
  while #elements < count and part.bytes_left > 0 do
    local element = redis.call("LINDEX", list, pick_index(#elements, count, depth))
    table.insert(elements, element)
    part.bytes_left = part.bytes_left - #element
  end
  for _, element in ipairs(elements) do
    local weight = math.floor(WEIGHT_SCALE * depth / #elements) -- Each element stands for an equal share of the group.
    table.insert(part.rows, weight)
    table.insert(part.rows, element)
  end
  return depth
end

-- Return the part of the reply for a large group, and exclude the group from the part for its tier.
local function sample_large_group(group, sample_size)
  local part = new_part(sample_size)
  local depth = sample_group(part, group, sample_size)
  local tier = get_tier(shard, group)
  is_large[group] = true
  large_messages_by_tier[tier] = (large_messages_by_tier[tier] or 0) + depth
  return { depth, part.rows }
end

local function read_backlog(tier)
  local values = try_read("HMGET", prefix .. ":backlog", tier) or {}
  return tonumber(values[1]) or 0
end

-- Return the part of the reply for a tier, without its large groups. The tier's share of the sample is its share of
-- all groups.
local function sample_tier(tier)
  local tier_groups = shard.size["ready:" .. tier]
  local all_groups = math.max(1, tier_groups, shard.size.prio)
  local sample_size = math.ceil(size * math.max(MIN_TIER_FRACTION, tier_groups / all_groups))
  local part = new_part(sample_size)
  local picks = math.min(tier_groups, sample_size)
  for number = 1, picks do
    local rank = pick_index(number, picks, tier_groups)
    local group = redis.call("ZRANGE", prefix .. ":ready:" .. tier, rank, rank)[1]
    if not is_large[group] then sample_group(part, group, math.ceil(sample_size / picks)) end
  end
  local represented = read_backlog(tier) - (large_messages_by_tier[tier] or 0)
  return { math.max(0, represented), part.rows }
end

local parts = {}
-- A sample of groups would usually miss the few that hold most of the messages, so sample the largest separately.
-- `deep` has the last recorded depth of each large group.
local last_rank = math.floor(size / MESSAGES_PER_LARGE_GROUP)
local large_groups = redis.call("ZRANGE", prefix .. ":deep", "0", format_int(last_rank), "REV")
for _, group in ipairs(large_groups) do
  table.insert(parts, sample_large_group(group, math.ceil(size / #large_groups)))
end
for _, tier in ipairs({ "0", "1", "2", "3", "4" }) do
  table.insert(parts, sample_tier(tier))
end
return parts

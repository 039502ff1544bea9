-- Count what has recently joined a backlog. Groups and tiers are handled oldest first, so everything that has arrived
-- while the oldest entry waited is still there, and needs no counter.

--@define read_arrival
-- Return the message at an index of a group, or "". Return nil once the call has read 16 MB for this purpose.
--@include format_int
--@include try_read
local MAX_ARRIVAL_BYTES = 16777216

local function read_arrival(shard, group, index)
  local bytes_read = shard.arrival_bytes or 0
  if bytes_read > MAX_ARRIVAL_BYTES then return nil end
  local element = try_read("LINDEX", shard.prefix .. ":q:" .. group, format_int(index)) or ""
  shard.arrival_bytes = bytes_read + #element
  return element
end

--@define is_published_after
-- Return whether the message at an index of a group is known to have been published after a time.
--@include read_arrival
local function is_published_after(shard, group, index, since_ms)
  local element = read_arrival(shard, group, index) or ""
  local published_ms = tonumber(string.sub(element, PUBLISHED_START, PUBLISHED_END)) or 0
  return published_ms > since_ms
end

--@define count_group_arrivals
-- Count the messages behind a group's head that were published after a time, with a binary search. If the search can't
-- finish, the count is a minimum.
--@include is_published_after
local function count_group_arrivals(shard, group, since_ms)
  local depth = redis.call("LLEN", shard.prefix .. ":q:" .. group)
  if depth < 2 or not is_published_after(shard, group, -1, since_ms) then return 0 end
  local earlier = 0
  local later = depth - 1
  while later - earlier > 1 do
    local middle = math.floor((earlier + later) / 2)
    if is_published_after(shard, group, middle, since_ms) then
      later = middle
    else
      earlier = middle
    end
  end
  return depth - later
end

--@define count_tier_arrivals
-- Estimate how many of a tier's due groups have both become due and received a message after a time. The second
-- condition excludes a group that has only returned from its turn, and is checked for a sample. An ungrouped message
-- that hasn't been delivered yet arrived when it became due, even if it was published earlier with a delay.
--@include format_int
--@include format_score
--@include is_published_after
--@include read_arrival
local ARRIVAL_SAMPLE_SIZE = 20

local function is_new_ungrouped(shard, group)
  if #group ~= ID_LENGTH or redis.call("HEXISTS", shard.prefix .. ":attempts", group) == 1 then return false end
  local head = read_arrival(shard, group, 0) or ""
  return string.sub(head, 1, ID_LENGTH) == group
end

local function count_tier_arrivals(shard, tier, since_ms)
  local ready = shard.prefix .. ":ready:" .. tier
  local earlier_count = redis.call("ZCOUNT", ready, "-inf", format_score(since_ms))
  local later_count = redis.call("ZCOUNT", ready, "-inf", format_score(shard.now)) - earlier_count
  if later_count <= 0 then return 0 end
  local sample_size = math.min(later_count, ARRIVAL_SAMPLE_SIZE)
  local matches = 0
  for number = 0, sample_size - 1 do
    local rank = format_int(earlier_count + math.floor(number * later_count / sample_size))
    local group = redis.call("ZRANGE", ready, rank, rank)[1]
    if is_new_ungrouped(shard, group) or is_published_after(shard, group, -1, since_ms) then matches = matches + 1 end
  end
  return math.floor(later_count * matches / sample_size)
end

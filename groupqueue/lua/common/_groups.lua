-- Place groups in the ready sets, look up their messages and delete their state.

-- A placement says where a group belongs after a change: {group, tier, due time as a string, remaining messages}.
-- It is an array because each settlement creates one, and named fields take longer to allocate.
--@const PLACEMENT_GROUP 1
--@const PLACEMENT_TIER 2
--@const PLACEMENT_DUE 3
--@const PLACEMENT_REMAINING 4

--@define get_tier
-- Return a group's tier as a string. `stored` is its `prio` value, if the caller has already read it. If that
-- is invalid or missing (false), search the ready sets so that the group never ends up in two tiers.
--@include read
local function get_tier(shard, group, stored)
  local tier = stored
  if tier == nil then tier = redis.call("HGET", shard.prefix .. ":prio", group) end
  if tier and string.match(tier, "^[0-4]$") then return tier end
  for _, candidate in ipairs({ "4", "3", "2", "1", "0" }) do
    if read("ZSCORE", shard.prefix .. ":ready:" .. candidate, group) then return candidate end
  end
  return "0"
end

--@define place_groups
-- Apply placements to the ready sets: schedule the groups that have messages, and remove the drained groups.
-- A pause takes precedence over the placement's due time, and so does a head that was published with `hold` and is due
-- later. The "wide" flag means that there are concurrent groups; see _concurrency.lua for their subgroups and slots.
--@lazy apply_hold
--@include has_flag
--@lazy keep_width_if_active
--@lazy release_slot
local function place_groups(shard, placements)
  local prefix = shard.prefix
  local ready_by_tier = {} -- {score, group, …} for each tier, so that one ZADD is enough.
  local drained_by_tier = {}
  local finished = {} -- Drained groups that have no subgroups either.
  local is_held = {} -- The set of paused and halted groups.
  for _, placement in ipairs(placements) do
    local group = placement[PLACEMENT_GROUP]
    local tier = placement[PLACEMENT_TIER]
    if placement[PLACEMENT_REMAINING] == 0 then
      drained_by_tier[tier] = drained_by_tier[tier] or {}
      table.insert(drained_by_tier[tier], group)
      -- keep_width_if_active also deletes the concurrency limit of a group that has no subgroups left.
      local has_subgroups = has_flag(shard, "wide") and keep_width_if_active(shard, group)
      if not has_subgroups then table.insert(finished, group) end
    else
      local due = placement[PLACEMENT_DUE]
      if shard.size.paused > 0 and redis.call("HEXISTS", prefix .. ":paused", group) == 1 then
        due = "+inf"
        is_held[group] = true
      elseif shard.size.holding > 0 then
        due = apply_hold(shard, group, due)
      end
      local members = ready_by_tier[tier] or {}
      ready_by_tier[tier] = members
      members[#members + 1] = due
      members[#members + 1] = group
    end
  end

  for tier, members in pairs(ready_by_tier) do
    redis.call("ZADD", prefix .. ":ready:" .. tier, unpack(members))
  end
  for tier, groups in pairs(drained_by_tier) do
    redis.call("ZREM", prefix .. ":ready:" .. tier, unpack(groups))
  end
  if #finished > 0 then redis.call("HDEL", prefix .. ":prio", unpack(finished)) end

  -- A subgroup that has been placed is no longer in flight. release_slot ignores all other groups.
  if has_flag(shard, "wide") then
    for _, placement in ipairs(placements) do
      local group = placement[PLACEMENT_GROUP]
      release_slot(shard, group, placement[PLACEMENT_REMAINING], is_held[group])
    end
  end
end

--@define reset_read_budget
-- Set how many messages and bytes this call may read; see read_window.
local function reset_read_budget(shard)
  shard.read_budget = 2000
  shard.read_budget_bytes = 4194304
end

--@define read_window
-- Return the headers of a group's first messages, and whether they cover the whole group. Read at
-- most 1,000 messages within `shard.read_budget_bytes`, and charge both read budgets. The result is cached
-- for the rest of the call. A header is a stored message without its body: its id, publish time and expiry time.
--@include format_int
--@include try_read
local MAX_WINDOW_SIZE = 1000
local INITIAL_WINDOW_READ = 16

local function read_window(shard, group)
  shard.windows = shard.windows or {}
  local cached = shard.windows[group]
  if cached then return cached.headers, cached.is_complete end

  local list = shard.prefix .. ":q:" .. group
  local depth = try_read("LLEN", list) or 0
  local limit = math.min(depth, MAX_WINDOW_SIZE)
  local headers = {}
  local bytes = 0
  local chunk_size = INITIAL_WINDOW_READ
  while #headers < limit and bytes < shard.read_budget_bytes do
    local first = #headers
    local last = math.min(limit, first + chunk_size) - 1
    for _, element in ipairs(redis.call("LRANGE", list, format_int(first), format_int(last))) do
      headers[#headers + 1] = string.sub(element, 1, HEADER_LENGTH)
      bytes = bytes + #element
    end
    -- Next, read as many messages of the average size as the budget has room for.
    local spare_bytes = shard.read_budget_bytes - bytes
    chunk_size = math.max(1, math.floor(spare_bytes * #headers / math.max(1, bytes)))
  end

  shard.read_budget = shard.read_budget - math.max(1, #headers)
  shard.read_budget_bytes = shard.read_budget_bytes - bytes
  local is_complete = #headers == depth
  shard.windows[group] = { headers = headers, is_complete = is_complete }
  return headers, is_complete
end

--@define find_position
-- Return a message's position in its group (1 for the head), or nil if it is gone. In a group that is too long
-- for read_window, the result is an estimate.
--@include read_window
local function find_position(shard, group, id)
  local headers, is_complete = read_window(shard, group)
  for position, header in ipairs(headers) do
    if string.sub(header, 1, ID_LENGTH) == id then return position end
  end
  if is_complete then return nil end
  -- Ids sort by time, so assume that a newer message is somewhere after the messages that were read.
  local last_id = string.sub(headers[#headers], 1, ID_LENGTH)
  if id > last_id then return #headers + 1 end
  return nil
end

--@define clear_halt
-- Clear a group's halt once the halted head is gone. Restore any earlier pause.
--@lazy parse_pause_record
local function clear_halt(shard, group)
  local key = shard.prefix .. ":paused"
  local record = shard.size.paused > 0 and redis.call("HGET", key, group)
  if not record then return end
  local parsed = parse_pause_record(record)
  if not parsed.is_halted then return end
  if parsed.pause then
    redis.call("HSET", key, group, parsed.pause)
  else
    redis.call("HDEL", key, group)
  end
end

--@define clear_head_state
-- Delete the counters and errors of heads that have left their groups. `outages` only has entries for heads
-- with failures; `unhandled`, `details` and `slow` only for heads with errors. These four keys are not type-checked,
-- so a wrong type is left for the audit to report.
local function clear_head_state(shard, groups)
  if #groups == 0 then return end
  redis.call("HDEL", shard.prefix .. ":attempts", unpack(groups))
  if shard.size.failures > 0 and redis.call("HDEL", shard.prefix .. ":failures", unpack(groups)) > 0 then
    redis.pcall("HDEL", shard.prefix .. ":outages", unpack(groups))
  end
  if shard.size.errors > 0 and redis.call("HDEL", shard.prefix .. ":errors", unpack(groups)) > 0 then
    redis.pcall("HDEL", shard.prefix .. ":unhandled", unpack(groups))
    redis.pcall("HDEL", shard.prefix .. ":details", unpack(groups))
    redis.pcall("HDEL", shard.prefix .. ":slow", unpack(groups))
  end
end

--@define clear_group_state
-- Delete the state of an empty group, including its lease. Operator settings are kept.
--@include clear_head_state
--@include clear_halt
--@include release_slot
--@include keep_width_if_active
--@include reduce_or_clear_cascade
local function clear_group_state(shard, group, tier)
  redis.call("DEL", shard.prefix .. ":lock:" .. group, shard.prefix .. ":batch:" .. group,
    shard.prefix .. ":blame:" .. group)
  redis.call("ZREM", shard.prefix .. ":ready:" .. tier, group)
  redis.call("HDEL", shard.prefix .. ":holders", group)
  clear_head_state(shard, { group })
  -- Version 0.1 workers can leave these fields orphaned.
  redis.pcall("HDEL", shard.prefix .. ":outages", group)
  redis.pcall("HDEL", shard.prefix .. ":unhandled", group)
  redis.pcall("HDEL", shard.prefix .. ":details", group)
  clear_halt(shard, group)
  local has_subgroups = keep_width_if_active(shard, group) -- Otherwise, this deletes the concurrency limit.
  if not has_subgroups then redis.call("HDEL", shard.prefix .. ":prio", group) end
  local remaining = 0
  release_slot(shard, group, remaining) -- Unconditional, because a manual edit may have cleared the `wide` flag.
  reduce_or_clear_cascade(shard, group) -- Without a count, this ends any dead-lettering of the whole group.
end

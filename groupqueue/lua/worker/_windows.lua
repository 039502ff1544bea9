-- Track the groups that are parked while messages gather in a handler's window.
--
-- A handler with a window wants several messages at once, so a worker parks the group until its head is `window_ms`
-- old. `gathering:<group>` describes the group's window, and `windows:<topic>` lists the groups that are parked.

--@define parse_timestamps
-- Return a message's publish and expiry times in ms. The expiry is infinite if there is none.
local function parse_timestamps(element)
  local is_corrupt = #element < HEADER_LENGTH or string.find(string.sub(element, PUBLISHED_START, HEADER_LENGTH), "%D")
  if is_corrupt then return 0, math.huge end
  local published_ms = tonumber(string.sub(element, PUBLISHED_START, PUBLISHED_END))
  local expires = string.sub(element, EXPIRES_START, HEADER_LENGTH)
  if expires == NO_EXPIRY then return published_ms, math.huge end
  return published_ms, tonumber(expires)
end

--@define save_gathering
-- Store a group's window. It is kept for a whole `window_ms`, so that the same head never waits twice.
--   id       the id of the head
--   due_ms   when the window ends
--   checked  the number of leading messages whose expiry `due_ms` accounts for
--@include format_int
local function save_gathering(shard, group, window, window_ms)
  local value = window.id .. " " .. format_int(window.due_ms) .. " " .. format_int(window.checked)
  redis.call("SET", shard.prefix .. ":gathering:" .. group, value, "PX", format_int(window_ms))
end

--@define get_gathering
-- Return the window that a group is parked for, with the key of its ready set as `ready`. Return nil if there is
-- none, or if the group has since been claimed, paused or rescheduled.
--@include try_read
--@include get_tier
local function get_gathering(shard, group)
  local prefix = shard.prefix
  local stored = try_read("GET", prefix .. ":gathering:" .. group) or ""
  local id, due_ms, checked = string.match(stored, "^(%x+) (%d+) (%d+)$")
  if not id then return nil end
  if #checked > 10 then return nil end -- Manually edited, and too large for a list index.
  if tonumber(due_ms) <= shard.now_ms then return nil end
  local ready = prefix .. ":ready:" .. get_tier(shard, group)
  local score = tonumber(redis.call("ZSCORE", ready, group) or "0")
  if score ~= tonumber(due_ms) then return nil end
  if redis.call("EXISTS", prefix .. ":lock:" .. group) == 1 then return nil end
  return { id = id, due_ms = tonumber(due_ms), checked = tonumber(checked), ready = ready }
end

--@define shorten_for_expiry
-- Shorten a window so that no message spends more than half of its lifetime in it. Messages beyond the read
-- budgets are left for the next sweep. Update `window.due_ms` and `window.checked`; the caller must save them.
--@include format_int
--@include parse_timestamps
local function shorten_for_expiry(shard, group, window, depth)
  while window.checked < depth do
    local is_head = window.checked == 0 -- The head is checked whatever the budget.
    local has_budget = shard.read_budget > 0 and shard.read_budget_bytes > 0
    if not is_head and not has_budget then return end
    local element = redis.call("LINDEX", shard.prefix .. ":q:" .. group, format_int(window.checked))
    local published_ms, expires_ms = parse_timestamps(element)
    window.due_ms = math.floor(math.min(window.due_ms, (published_ms + expires_ms) / 2))
    window.checked = window.checked + 1
    shard.read_budget = shard.read_budget - 1
    shard.read_budget_bytes = shard.read_budget_bytes - #element
  end
end

--@define end_windows
-- Make the groups that are still in their windows due, and remove all of `groups` from the index `key`.
-- A head that was published with `hold` still waits until it is due; see apply_hold.
--@include format_score
--@include get_gathering
--@include apply_hold
--@include wake_worker
local function end_windows(shard, key, groups)
  for index, group in ipairs(groups) do
    local window = get_gathering(shard, group)
    if window then
      local due = format_score(shard.now - (#groups - index) / 1000) -- 1 µs apart, which keeps the order.
      redis.call("ZADD", window.ready, "XX", apply_hold(shard, group, due), group)
    end
    redis.call("ZREM", key, group)
  end
  if #groups > 0 then wake_worker(shard) end
end

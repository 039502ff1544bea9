-- sweep_windows: end the windows whose batch is full, and shorten those in which a new message would expire.
-- Publishers know nothing about windows, so workers call this periodically.
-- A window is the time for which a parked group waits for more messages. `windows:<topic>` maps these groups to the
-- ends of their windows; see worker/_windows.lua.
-- FLAGS allow-oom
-- KEYS[1] prefix       routing key of the shard
-- ARGV[1] topic        string
-- ARGV[2] window_ms    integer  the handler's window, or 0 to end all windows
-- ARGV[3] size         integer  the number of messages that ends a window, or 0 for no limit
-- ARGV[4] is_shared    0 | 1    1 if the groups fill one batch, so that `size` (at least 1) applies to their total
-- ARGV[5] interval_ms  integer  do nothing if any worker has swept the topic more recently
-- Reply {windows remaining}
-- Invariants: only groups that are parked for a window change, and they never become due later. A call checks
-- 1,000 groups, starting where the last one stopped.
--@include open_shard
--@include try_read
--@include format_int
--@include reset_read_budget
--@include get_gathering
--@include save_gathering
--@include shorten_for_expiry
--@include end_windows
--@include apply_hold
--@include wake_worker
local PAGE_SIZE = 1000 -- At least the largest batch, so that a shared window fits in one page.

local topic = ARGV[1]
local window_ms = tonumber(ARGV[2])
local size = tonumber(ARGV[3])
local is_shared = ARGV[4] == "1"
local interval_ms = tonumber(ARGV[5])
local prefix = KEYS[1]
local key = prefix .. ":windows:" .. topic
-- "<time of the last sweep> <rank in `key` at which the next sweep starts>"
local cursor_key = prefix .. ":sweep:" .. topic
local total = try_read("ZCARD", key) or 0
if total == 0 then return { 0 } end
local shard = open_shard(KEYS[1], { "prio", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })

-- End a window earlier if a message that has arrived since the last check would otherwise expire.
local function check_new_messages(group, window, depth)
  local previous_due_ms = window.due_ms
  shorten_for_expiry(shard, group, window, depth) -- Updates `window`, and uses the shard's read budget.
  save_gathering(shard, group, window, window_ms)
  if window.due_ms == previous_due_ms then return end
  -- Reschedule the group in its ready set. A head that was published with `hold` still waits until it is due.
  redis.call("ZADD", window.ready, "XX", apply_hold(shard, group, format_int(window.due_ms)), group)
  redis.call("ZADD", key, format_int(window.due_ms), group)
  wake_worker(shard)
end

-- Return the groups whose windows must end or have already ended, and how many of the checked groups keep waiting.
-- Shorten the other windows if their new messages require it.
local function check_groups(groups)
  reset_read_budget(shard)
  local ended = {}
  local waiting_count = 0
  local gathered = 0
  for _, group in ipairs(groups) do
    local window = get_gathering(shard, group) -- nil if the group is no longer parked for a window.
    local depth = 0
    if window then depth = try_read("LLEN", prefix .. ":q:" .. group) or 0 end
    gathered = gathered + depth
    local is_full = size > 0 and depth >= size
    if depth == 0 or is_full then
      ended[#ended + 1] = group
    else
      waiting_count = waiting_count + 1
      local has_new_messages = depth > window.checked
      if has_new_messages then check_new_messages(group, window, depth) end
    end
    -- A shared window needs the total of all its groups, so it can't stop early.
    local is_over_budget = shard.read_budget <= 0 or shard.read_budget_bytes <= 0
    if is_over_budget and not is_shared then break end
  end
  if is_shared and gathered >= size then ended = groups end
  return ended, waiting_count
end

if window_ms == 0 then
  end_windows(shard, key, redis.call("ZRANGE", key, "0", format_int(PAGE_SIZE - 1)))
  return { math.max(0, total - PAGE_SIZE) }
end
local swept_ms, stored_offset = string.match(try_read("GET", cursor_key) or "", "^(%d+) (%d+)$")
local was_swept_recently = swept_ms and math.abs(shard.now_ms - tonumber(swept_ms)) < interval_ms
if was_swept_recently then return { total } end
local offset = tonumber(stored_offset) or 0
if is_shared or offset >= total then offset = 0 end

local groups = redis.call("ZRANGE", key, format_int(offset), format_int(offset + PAGE_SIZE - 1))
local ended, waiting_count = check_groups(groups)
end_windows(shard, key, ended)

local remaining = total - #ended
local next_offset = offset + waiting_count -- The ended groups have left the index.
if next_offset >= remaining then next_offset = 0 end
redis.call("SET", cursor_key, format_int(shard.now_ms) .. " " .. format_int(next_offset), "PX", format_int(window_ms))
return { remaining }

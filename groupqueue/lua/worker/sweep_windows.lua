-- sweep_windows: end the windows whose batch is full, and shorten those in which a new message would expire.
-- Publishers know nothing about windows, so workers call this periodically.
-- FLAGS allow-oom
-- KEYS[1] prefix       routing key of the shard
-- ARGV[1] topic        string
-- ARGV[2] window_ms    integer  the handler's window, or 0 to end all windows
-- ARGV[3] size         integer  see open_windows
-- ARGV[4] is_shared    0 | 1    see open_windows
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

local topic, window_ms, size = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local is_shared, interval_ms = ARGV[4] == "1", tonumber(ARGV[5])
local prefix = KEYS[1]
local key, cursor_key = prefix .. ":windows:" .. topic, prefix .. ":sweep:" .. topic
local total = try_read("ZCARD", key) or 0
if total == 0 then return { 0 } end
local shard = open_shard(KEYS[1], { "prio", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
if window_ms == 0 then
  end_windows(shard, key, redis.call("ZRANGE", key, "0", format_int(PAGE_SIZE - 1)))
  return { math.max(0, total - PAGE_SIZE) }
end
local swept_ms, offset = string.match(try_read("GET", cursor_key) or "", "^(%d+) (%d+)$")
if swept_ms and math.abs(shard.now_ms - tonumber(swept_ms)) < interval_ms then return { total } end
offset = not is_shared and offset and tonumber(offset) < total and tonumber(offset) or 0
reset_read_budget(shard)

local function check_new_messages(group, window, depth)
  local due_ms = window.due_ms
  shorten_for_expiry(shard, group, window, depth)
  save_gathering(shard, group, window, window_ms)
  if window.due_ms == due_ms then return end
  redis.call("ZADD", window.ready, "XX", apply_hold(shard, group, format_int(window.due_ms)), group)
  redis.call("ZADD", key, format_int(window.due_ms), group)
  wake_worker(shard)
end

local groups = redis.call("ZRANGE", key, format_int(offset), format_int(offset + PAGE_SIZE - 1))
local ended, gathered = {}, 0
for _, group in ipairs(groups) do
  local window = get_gathering(shard, group)
  local depth = window and try_read("LLEN", prefix .. ":q:" .. group) or 0
  gathered = gathered + depth
  if depth == 0 or (size > 0 and depth >= size) then
    ended[#ended + 1] = group
  else
    offset = offset + 1
    if depth > window.checked then check_new_messages(group, window, depth) end
  end
  if not is_shared and (shard.read_budget <= 0 or shard.read_budget_bytes <= 0) then break end
end
if is_shared and gathered >= size then ended = groups end
end_windows(shard, key, ended)
if offset >= total - #ended then offset = 0 end
redis.call("SET", cursor_key, format_int(shard.now_ms) .. " " .. format_int(offset), "PX", format_int(window_ms))
return { total - #ended }

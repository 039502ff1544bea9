-- open_windows: release leases and park their groups until the window of their handler ends.
-- FLAGS allow-oom
-- KEYS[1] prefix      routing key of the shard
-- ARGV[1] topic       string   the topic of the heads
-- ARGV[2] window_ms   integer  the age at which a head stops waiting
-- ARGV[3] size        integer  the number of messages that ends a window, or 0 for no limit
-- ARGV[4] is_shared   0 | 1    1 if the groups fill one batch, so that their windows end together
-- ARGV[5] queue_rate  string   "<interval in µs> <burst>", or "" for no limit
-- ARGV[6] group_rate  string   same format as queue_rate
-- ARGV[7] count       integer  number of leases, 1..400
-- then per lease: group, token
-- Reply {1 if the lease was released, otherwise 0, …}
-- Invariants: requires the token. A head waits at most once, and uses neither a delivery nor a unit of a rate.
--@include open_shard
--@include try_read
--@include format_int
--@include get_tier
--@include get_batch_size
--@include release_leases
--@include refund_rates
--@include reset_read_budget
--@include parse_timestamps
--@include save_gathering
--@include shorten_for_expiry
--@include wake_worker
--@lazy end_windows
local topic, window_ms, size, is_shared = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4] == "1"
local queue_rate, group_rate, count = ARGV[5], ARGV[6], tonumber(ARGV[7])
local shard = open_shard(KEYS[1], { "prio", "attempts", "holders", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, rows, refunds, results = shard.prefix, {}, {}, {}
local key = prefix .. ":windows:" .. topic
local is_usable = try_read("ZCARD", key)
reset_read_budget(shard)

-- A publish time can be in the future after a clock change or a migration.
local latest_ms, gathered = shard.now_ms + window_ms, 0
if is_usable and is_shared then
  gathered = redis.call("ZCOUNT", key, format_int(shard.now_ms + 1), "+inf")
  if gathered > 0 then latest_ms = math.min(latest_ms, tonumber(redis.call("ZRANGE", key, -1, -1, "WITHSCORES")[2])) end
end

local function open_window(group, token)
  local list = prefix .. ":q:" .. group
  local depth = try_read("GET", prefix .. ":lock:" .. group) == token and try_read("LLEN", list) or 0
  if depth == 0 or (size > 0 and depth >= size) then return false end
  local head = redis.call("LINDEX", list, "0")
  local id = string.sub(head, 1, ID_LENGTH)
  if string.sub(try_read("GET", prefix .. ":gathering:" .. group) or "", 1, ID_LENGTH) == id then return false end
  local window = { id = id, due_ms = math.min(latest_ms, parse_timestamps(head) + window_ms), checked = 0 }
  shorten_for_expiry(shard, group, window, depth)
  if window.due_ms <= shard.now_ms then return false end
  if is_shared then latest_ms, gathered = window.due_ms, gathered + depth end
  save_gathering(shard, group, window, window_ms)
  redis.call("ZADD", key, format_int(window.due_ms), group)
  refunds[#refunds + 1] = { group, get_batch_size(shard, group) }
  rows[#rows + 1] = { group, get_tier(shard, group), format_int(window.due_ms), depth }
  return true
end

for number = 1, count do
  results[number] = is_usable and open_window(ARGV[number * 2 + 6], ARGV[number * 2 + 7]) and 1 or 0
end
if #rows == 0 then return results end
refund_rates(shard, refunds, queue_rate, group_rate)
release_leases(shard, rows)
redis.call("ZREMRANGEBYSCORE", key, "-inf", format_int(shard.now_ms))
redis.call("PEXPIRE", key, format_int(window_ms))
if is_shared and gathered >= size then
  end_windows(shard, key, redis.call("ZRANGE", key, "0", format_int(size + count)))
end
wake_worker(shard) -- Idle workers don't know the new due times.
return results

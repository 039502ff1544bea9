-- open_windows: release leases and park their groups until the window of their handler ends.
-- A window is the time for which a head waits for more messages. `gathering:<group>` describes a group's window, and
-- `windows:<topic>` maps the waiting groups to the ends of their windows; see worker/_windows.lua.
-- FLAGS allow-oom
-- KEYS[1] prefix      routing key of the shard
-- ARGV[1] topic       string   the topic of the heads
-- ARGV[2] window_ms   integer  the age at which a head stops waiting
-- ARGV[3] size        integer  the number of messages that ends a window, or 0 for no limit
-- ARGV[4] is_shared   0 | 1    1 if the groups fill one batch, so that their windows end together. `size` is then
--                              at least 1, because `across_groups` requires `batch`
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
local FIRST_LEASE_OFFSET = 8

local topic = ARGV[1]
local window_ms = tonumber(ARGV[2])
local size = tonumber(ARGV[3])
local is_shared = ARGV[4] == "1"
local queue_rate = ARGV[5]
local group_rate = ARGV[6]
local count = tonumber(ARGV[7])
local shard = open_shard(KEYS[1], { "prio", "attempts", "holders", "paused", "scheduled",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local key = prefix .. ":windows:" .. topic

-- Return the latest time at which a new window may end, and the number of open windows that it is shared with.
local function read_open_windows()
  -- This limit applies even if a publish time is in the future after a clock change or a migration.
  local latest_ms = shard.now_ms + window_ms
  if not is_shared then return latest_ms, 0 end
  local open_count = redis.call("ZCOUNT", key, format_int(shard.now_ms + 1), "+inf")
  if open_count == 0 then return latest_ms, 0 end
  local last_score = redis.call("ZRANGE", key, -1, -1, "WITHSCORES")[2]
  return math.min(latest_ms, tonumber(last_score)), open_count
end

-- Store a group's window, which ends by `latest_ms`. Return its end and the group's number of messages, or nil if the
-- group shouldn't wait.
local function open_window(group, token, latest_ms)
  if try_read("GET", prefix .. ":lock:" .. group) ~= token then return nil end
  local list = prefix .. ":q:" .. group
  local depth = try_read("LLEN", list) or 0
  local is_full = size > 0 and depth >= size
  if depth == 0 or is_full then return nil end
  local head = redis.call("LINDEX", list, "0")
  local id = string.sub(head, 1, ID_LENGTH)
  local last_window = try_read("GET", prefix .. ":gathering:" .. group) or "" -- Starts with the id of its head.
  local has_waited = string.sub(last_window, 1, ID_LENGTH) == id
  if has_waited then return nil end

  local published_ms = parse_timestamps(head)
  local window = { id = id, due_ms = math.min(latest_ms, published_ms + window_ms), checked = 0 }
  -- This lowers `window.due_ms` if a message expires soon, and counts the messages that it reads in `window.checked`.
  shorten_for_expiry(shard, group, window, depth)
  if window.due_ms <= shard.now_ms then return nil end
  save_gathering(shard, group, window, window_ms)
  redis.call("ZADD", key, format_int(window.due_ms), group)
  return window.due_ms, depth
end

local results = {}
for number = 1, count do results[number] = 0 end
local has_wrong_type = try_read("ZCARD", key) == false
if has_wrong_type then return results end

reset_read_budget(shard) -- Limits how much shorten_for_expiry reads.
local latest_ms, open_count = read_open_windows()
local gathered = open_count -- A lower bound for the messages in a shared window: each open window has at least one.
local placements = {} -- {group, tier, due time, remaining messages} for each group to park.
local refunds = {}
for number = 1, count do
  local offset = FIRST_LEASE_OFFSET + (number - 1) * 2
  local group = ARGV[offset]
  local token = ARGV[offset + 1]
  local due_ms, depth = open_window(group, token, latest_ms)
  if due_ms then
    results[number] = 1
    refunds[#refunds + 1] = { group = group, count = get_batch_size(shard, group) }
    placements[#placements + 1] = { group, get_tier(shard, group), format_int(due_ms), depth }
    if is_shared then
      latest_ms = due_ms -- The following groups must be due in time to join this group's batch.
      gathered = gathered + depth
    end
  end
end
if #placements == 0 then return results end

refund_rates(shard, refunds, queue_rate, group_rate)
release_leases(shard, placements)
redis.call("ZREMRANGEBYSCORE", key, "-inf", format_int(shard.now_ms)) -- These windows have ended.
redis.call("PEXPIRE", key, format_int(window_ms))
local is_batch_full = is_shared and gathered >= size
if is_batch_full then
  -- The range covers all the groups: fewer than `size` were waiting, and this call has added at most `count`.
  end_windows(shard, key, redis.call("ZRANGE", key, "0", format_int(size + count)))
end
wake_worker(shard) -- Idle workers don't know the new due times.
return results

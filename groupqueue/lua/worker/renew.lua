-- renew: extend active leases.
-- FLAGS allow-oom
-- KEYS[1] prefix         routing key of the shard
-- ARGV[1] visibility_ms  integer  new lease duration, measured from now
-- ARGV[2] count          integer  number of leases, 1..400
-- then per lease: group, token
-- Reply {"ok" | "stale", …}, one per lease
-- Invariants: lock and score change together; a paused group's score stays +inf.
--@include open_shard
--@include format_int
--@include get_tier
--@include get_batch_ttl_ms
--@include try_read
local visibility_ms = ARGV[1]
local count = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "paused",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local results = {}
local deadline = format_int(shard.now_ms + tonumber(visibility_ms))

local leased_groups = {}
for number = 1, count do
  local group = ARGV[number * 2 + 1]
  local token = ARGV[number * 2 + 2]
  if try_read("GET", prefix .. ":lock:" .. group) == token then
    results[number] = "ok"
    leased_groups[#leased_groups + 1] = group
  else
    results[number] = "stale"
  end
end

local batch_ttl_ms = get_batch_ttl_ms(tonumber(visibility_ms))
for _, group in ipairs(leased_groups) do
  redis.call("PEXPIRE", prefix .. ":lock:" .. group, visibility_ms)
  -- A batch's record must outlive its lease, because it tells the next claim that the batch crashed.
  redis.call("PEXPIRE", prefix .. ":batch:" .. group, batch_ttl_ms, "GT")
  -- A leased group's score is its deadline, at which another worker may claim it.
  local is_paused = shard.size.paused > 0 and redis.call("HEXISTS", prefix .. ":paused", group) == 1
  if not is_paused then redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, group), deadline, group) end
end
return results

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
local visibility_ms, count = ARGV[1], tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "paused",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, results = shard.prefix, {}
local deadline = format_int(shard.now_ms + tonumber(visibility_ms))
for number = 1, count do
  local group, token = ARGV[number * 2 + 1], ARGV[number * 2 + 2]
  results[number] = try_read("GET", prefix .. ":lock:" .. group) == token and "ok" or "stale"
end
for number = 1, #results do
  local group = ARGV[number * 2 + 1]
  if results[number] == "ok" then
    redis.call("PEXPIRE", prefix .. ":lock:" .. group, visibility_ms)
    redis.call("PEXPIRE", prefix .. ":batch:" .. group, get_batch_ttl_ms(tonumber(visibility_ms)), "GT")
    if shard.size.paused == 0 or redis.call("HEXISTS", prefix .. ":paused", group) == 0 then
      redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, group), deadline, group)
    end
  end
end
return results

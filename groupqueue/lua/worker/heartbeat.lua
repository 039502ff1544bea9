-- heartbeat: enter a worker in the registry, or keep it there.
-- FLAGS allow-oom
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] worker   string
-- ARGV[2] ttl_ms  integer  how long without a heartbeat until it is forgotten
-- ARGV[3] schema   integer  the key layout's version that the worker knows
-- ARGV[4] fields   integer  number of pairs
-- then per field: name, value
-- Reply {"ok", schema in force, workers alive, groups parked because no worker had a handler, ms that the
--   server's clock went back, see correct_clock_jump in worker/_eligibility.lua, or 0, {job that no worker carries out, …}}
--   and with a field `peer` two more: peers, {shard, …}; see sample_peers in worker/_registry.lua
-- Invariants: a worker that has been silent for that long is removed, and so is one from before the clock went back,
-- until its next heartbeat; the first worker sets the schema; fencing tokens only grow. What a worker that is
-- gone had sent does not bring it back.
--@include open_shard
--@include format_int
--@include read
--@include try_read
--@include is_timestamp
--@include get_unclaimed_jobs
--@lazy sample_peers
local FURTHEST_MS = 3660 * 86400000 -- what is further ahead was written by hand
local EVERY_TURN = "9007199254740992" -- given up by `recover` when a worker is gone

local shard = open_shard(KEYS[1], { "workers", "meta", "fence" })
local prefix, worker = shard.prefix, shard.prefix .. ":worker:" .. ARGV[1]
read("HLEN", worker)
redis.call("HSETNX", prefix .. ":meta", "schema", ARGV[3])
redis.call("ZREMRANGEBYSCORE", prefix .. ":workers", "-inf", format_int(shard.now_ms - tonumber(ARGV[2])))
local latest = redis.call("ZRANGE", prefix .. ":workers", 0, 0, "REV", "WITHSCORES")[2]
if latest and tonumber(latest) > shard.now_ms then
  -- The clock went back since. Claims notice by the last token, but the last claim may have been long before.
  local last_token = tonumber(shard.size.fence or "0") or 0
  if is_timestamp(latest, shard.now_ms + FURTHEST_MS) and tonumber(latest) * 1000 > last_token then
    redis.call("SET", prefix .. ":fence", format_int(tonumber(latest) * 1000))
  end
  redis.call("ZREMRANGEBYSCORE", prefix .. ":workers", "(" .. format_int(shard.now_ms), "+inf")
end
if try_read("GET", prefix .. ":turn:" .. ARGV[1]) ~= EVERY_TURN then
  redis.call("ZADD", prefix .. ":workers", format_int(shard.now_ms), ARGV[1])
  redis.call("HSET", worker, unpack(ARGV, 5, 4 + tonumber(ARGV[4]) * 2))
  redis.call("PEXPIRE", worker, ARGV[2])
end
local back_ms = string.match(try_read("GET", prefix .. ":clock") or "", "^%d+ (%d+) ")
local peers, behind
for at = 5, #ARGV, 2 do
  if ARGV[at] == "peer" then peers, behind = sample_peers(shard, ARGV[1]) end
end
return { "ok", redis.call("HGET", prefix .. ":meta", "schema"), redis.call("ZCARD", prefix .. ":workers"),
  try_read("HLEN", prefix .. ":unhandled") or 0, tonumber(back_ms or "0"), get_unclaimed_jobs(shard), peers, behind }

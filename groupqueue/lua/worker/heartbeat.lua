-- heartbeat: enter a worker in the registry, or keep it there.
-- FLAGS allow-oom
-- KEYS[1] prefix   routing key of the shard
-- ARGV[1] worker   string
-- ARGV[2] kept_ms  integer  how long without a heartbeat until it is forgotten
-- ARGV[3] schema   integer  the key layout's version that the worker knows
-- ARGV[4] fields   integer  number of pairs
-- then per field: name, value
-- Reply {"ok", schema in force, workers alive, groups parked because no worker had a handler, ms that the
--   server's clock went back, see catch_up in worker/_eligibility.lua, or 0, {job that no worker carries out, …}}
--   and with a field `peer` two more: peers, {shard, …}; see fleet_of in worker/_registry.lua
-- Keeps: a worker that has been silent for that long is removed, and so is one from before the clock went back,
-- until its next heartbeat; the first worker sets the schema; fencing tokens only grow. What a worker that is
-- gone had sent does not bring it back.
--@include open_shard
--@include digits
--@include read
--@include read_if_fit
--@include is_moment
--@include free_jobs
--@lazy fleet_of
local FURTHEST_MS = 3660 * 86400000 -- what is further ahead was written by hand
local EVERY_TURN = "9007199254740992" -- given up by `recover` when a worker is gone

local shard = open_shard(KEYS[1], { "workers", "meta", "fence" })
local prefix, worker = shard.prefix, shard.prefix .. ":worker:" .. ARGV[1]
read("HLEN", worker)
redis.call("HSETNX", prefix .. ":meta", "schema", ARGV[3])
redis.call("ZREMRANGEBYSCORE", prefix .. ":workers", "-inf", digits(shard.now_ms - tonumber(ARGV[2])))
local latest = redis.call("ZRANGE", prefix .. ":workers", 0, 0, "REV", "WITHSCORES")[2]
if latest and tonumber(latest) > shard.now_ms then
  -- The clock went back since. Claims notice by the last token, but the last claim may have been long before.
  local last_token = tonumber(shard.size.fence or "0") or 0
  if is_moment(latest, shard.now_ms + FURTHEST_MS) and tonumber(latest) * 1000 > last_token then
    redis.call("SET", prefix .. ":fence", digits(tonumber(latest) * 1000))
  end
  redis.call("ZREMRANGEBYSCORE", prefix .. ":workers", "(" .. digits(shard.now_ms), "+inf")
end
if read_if_fit("GET", prefix .. ":turn:" .. ARGV[1]) ~= EVERY_TURN then
  redis.call("ZADD", prefix .. ":workers", digits(shard.now_ms), ARGV[1])
  redis.call("HSET", worker, unpack(ARGV, 5, 4 + tonumber(ARGV[4]) * 2))
  redis.call("PEXPIRE", worker, ARGV[2])
end
local back_ms = string.match(read_if_fit("GET", prefix .. ":clock") or "", "^%d+ (%d+) ")
local peers, behind
for at = 5, #ARGV, 2 do
  if ARGV[at] == "peer" then peers, behind = fleet_of(shard, ARGV[1]) end
end
return { "ok", redis.call("HGET", prefix .. ":meta", "schema"), redis.call("ZCARD", prefix .. ":workers"),
  read_if_fit("HLEN", prefix .. ":unhandled") or 0, tonumber(back_ms or "0"), free_jobs(shard), peers, behind }

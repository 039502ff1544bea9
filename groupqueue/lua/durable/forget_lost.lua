-- forget_lost: keep lost messages from being restored, so that their rows can be deleted.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] database  string  database name
-- ARGV[2] ids       string  up to 500 space-separated ids
-- Reply {id, …} of the messages that the shard lacks
-- Invariants: a restore that has already read these rows skips them; see forget_kept in durable/_kept.lua.
-- A kept row is the database's copy of an unfinished message. `kept:<database>` has the ids that the shard accepted.
--@include open_shard
--@include read
--@include format_int
local database = ARGV[1]
local ids = ARGV[2]
local shard = open_shard(KEYS[1], { "kept:" .. database })
local relayed = shard.prefix .. ":relayed:" .. database
read("ZCARD", relayed) -- Check the key's type.

local lost = {}
for id in string.gmatch(ids, "%S+") do
  if redis.call("HEXISTS", shard.prefix .. ":kept:" .. database, id) == 0 then
    -- `restore` skips the ids in `relayed`. The score is the time at which this record expires.
    redis.call("ZADD", relayed, format_int(shard.now_ms + FORGOTTEN_TTL_MS), id)
    lost[#lost + 1] = id
  end
end
return lost

-- drop_kept: forget ids that have no row, and stop recording changes for a database that has no ids left.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] database  string  database name
-- ARGV[2] ids       string  up to 1,000 space-separated ids
-- Reply {number of ids left}
-- Invariants: messages aren't affected.
-- A kept row is the database's copy of an unfinished message. `kept:<database>` has the ids that the shard accepted.
--@include open_shard
--@include read
--@include forget_kept
--@include has_database
--@include write_durable
local database = ARGV[1]
local id_list = ARGV[2]
local shard = open_shard(KEYS[1], { "meta", "kept:" .. database })
local prefix = shard.prefix
read("ZCARD", prefix .. ":relayed:" .. database) -- Check the key's type.

local ids = {}
for id in string.gmatch(id_list, "%S+") do ids[#ids + 1] = id end
forget_kept(shard, database, ids)

local left = redis.call("HLEN", prefix .. ":kept:" .. database)
local database_index = has_database(shard, database)
if left == 0 and database_index then
  -- has_database has loaded `shard.durable`, which lists the databases for which changes are journalled.
  table.remove(shard.durable.databases, database_index)
  write_durable(shard)
  redis.call("UNLINK", prefix .. ":changes:" .. database, prefix .. ":restoring:" .. database)
  redis.call("HDEL", prefix .. ":meta", "swept " .. database, "tokens " .. database)
end
return { left }

-- discard_pending: finish the messages of pending rows that a shard lacks, so that they are never stored.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] database  string  database name
-- ARGV[2] group     string
-- ARGV[3] ids       string  up to 500 space-separated ids of the group's committed rows
-- Reply {messages discarded}
-- Invariants: a message that the shard has, or has had, isn't affected. Applying the journal deletes the rows.
--@include open_shard
--@include read
--@include format_int
--@include unpack_kept
--@include load_move
--@lazy mark_for_migration
local database, group, ids = ARGV[1], ARGV[2], ARGV[3]
local shard = open_shard(KEYS[1], { "meta", "kept:" .. database })
local kept, relayed, count = shard.prefix .. ":kept:" .. database, shard.prefix .. ":relayed:" .. database, 0
read("ZCARD", relayed)
load_move(shard, read("GET", shard.prefix .. ":layout"))
for id in string.gmatch(ids, "%S+") do
  if redis.call("HEXISTS", kept, id) == 0 and not redis.call("ZSCORE", relayed, id) then
    redis.call("ZADD", relayed, format_int(-shard.now_ms), id)
    unpack_kept(shard, database, id, group, "finished")
    if shard.move then mark_for_migration(shard, group, "kept " .. id, "+inf") end
    count = count + 1
  end
end
return { count }

-- discard_pending: finish the messages of pending rows that a shard lacks, so that they are never stored.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] database  string  database name
-- ARGV[2] group     string
-- ARGV[3] ids       string  up to 500 space-separated ids of the group's committed rows
-- Reply {messages discarded}
-- Invariants: a message that the shard has, or has had, isn't affected. Applying the journal deletes the rows.
-- A pending row is a row of the outbox table. The journal tells the relay which messages have finished; see _kept.lua.
--@include open_shard
--@include read
--@include format_int
--@include unpack_kept
--@include load_move
--@lazy mark_for_migration
local database = ARGV[1]
local group = ARGV[2]
local ids = ARGV[3]
local shard = open_shard(KEYS[1], { "meta", "kept:" .. database })
local kept = shard.prefix .. ":kept:" .. database
local relayed = shard.prefix .. ":relayed:" .. database
read("ZCARD", relayed) -- Check the key's type.
-- Sets `shard.move` during resharding, when the records written below must move with their groups.
load_move(shard, read("GET", shard.prefix .. ":layout"))

local count = 0
for id in string.gmatch(ids, "%S+") do
  local is_known = redis.call("HEXISTS", kept, id) == 1 or redis.call("ZSCORE", relayed, id)
  if not is_known then
    -- Record the id as if its message had been stored and had finished, so that every sender skips the row. A negative
    -- score in `relayed` means that the row still exists.
    redis.call("ZADD", relayed, format_int(-shard.now_ms), id)
    unpack_kept(shard, database, id, group, "finished") -- Adds the id to `kept`, and journals it as finished.
    if shard.move then mark_for_migration(shard, group, "kept " .. id, "+inf") end
    count = count + 1
  end
end
return { count }

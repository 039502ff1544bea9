-- Move the ids of kept messages between shards, in the same batch as their messages.
--
-- A message is "kept" if a database has a row from which it can be restored. `kept:<database>` maps its id to its
-- position and group, and `relayed:<database>` keeps senders from storing it twice; see _kept.lua.
-- `batch.add(kind, …)` adds a record for the target shard, which passes the values of a "kept" record to unpack_kept.

--@define is_kept
-- Return whether any database keeps a message.
--@include read_durable
local function is_kept(shard, id)
  local durable = read_durable(shard)
  if not durable then return false end
  for _, database in ipairs(durable.databases) do
    if redis.call("HEXISTS", shard.prefix .. ":kept:" .. database, id) == 1 then return true end
  end
  return false
end

--@define pack_kept
-- Move a message's id to the migration batch, if it is kept. The message follows, unless `is_finished` is true.
--@include read_durable
--@include parse_kept
local function pack_kept(shard, batch, id, is_finished)
  local durable = read_durable(shard)
  if not durable then return end
  for _, database in ipairs(durable.databases) do
    local kept = shard.prefix .. ":kept:" .. database
    local relayed = shard.prefix .. ":relayed:" .. database
    local value = redis.call("HGET", kept, id)
    if value then
      local _, group = parse_kept(id, value)
      local score = redis.call("ZSCORE", relayed, id)
      batch.add("kept", database, id, group, is_finished and "finished" or "")
      if score then
        -- A score in `relayed` is negative while the outbox row exists, and then becomes an expiry time.
        local row_state = tonumber(score) > 0 and "deleted" or ""
        batch.add("relayed", "relayed:" .. database, id, row_state)
      end
      redis.call("HDEL", kept, id)
      redis.call("ZREM", relayed, id)
      redis.call("HDEL", shard.prefix .. ":restoring:" .. database, group)
    end
  end
end

--@define unpack_kept
-- Store an id, and journal its message as finished if `state` is "finished". The id gets no position, because that
-- would claim that the shard has the earlier messages of its group, which may never arrive; see is_intact.
--@include add_database
--@include format_kept
--@include append_changes
local function unpack_kept(shard, database, id, group, state)
  add_database(shard, database)
  redis.call("HSET", shard.prefix .. ":kept:" .. database, id, format_kept(id, UNKNOWN_POSITION, group))
  if state == "finished" then append_changes(shard, database, CHANGE_FINISHED, { id }) end
end

--@define discard_kept
-- Forget a message that has just arrived, so that it is restored later. Return false if it isn't kept.
--@include read_durable
local function discard_kept(shard, id)
  local durable = read_durable(shard)
  if not durable then return false end
  for _, database in ipairs(durable.databases) do
    if redis.call("HDEL", shard.prefix .. ":kept:" .. database, id) == 1 then
      redis.call("ZREM", shard.prefix .. ":relayed:" .. database, id)
      return true
    end
  end
  return false
end

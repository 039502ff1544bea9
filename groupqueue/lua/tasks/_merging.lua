-- Remember which tasks have superseded other calls, so that cancelling one doesn't discard their work.

--@define mark_merged
-- Set the `merged` field in `task:<id>` for a task that has superseded others. The key must last until the task has
-- finished, so add the id to the list `links`, from which expire_links then sets its final TTL; see _links.lua.
-- The value is "1" for a task, and "message" for a plain message, whose key is deleted once it has finished.
-- Invariants: a key of the wrong type raises no error, because the caller has already written.
--@include format_int
--@include try_read
--@include load_move
--@include expire_links
--@lazy mark_for_migration
local function mark_merged(shard, group, id, is_task)
  local prefix = shard.prefix
  expire_links(shard, 2) -- Check more ids than this call adds, so that `links` shrinks.
  redis.pcall("HSET", prefix .. ":task:" .. id, "group", group, "merged", is_task and "1" or "message")
  redis.call("PEXPIRE", prefix .. ":task:" .. id, format_int(PENDING_TASK_TTL_MS))
  redis.pcall("RPUSH", prefix .. ":links", id)
  redis.call("PEXPIRE", prefix .. ":links", format_int(PENDING_TASK_TTL_MS))
  -- During resharding, the key must be listed to migrate with its group. A worker's call doesn't set `shard.move`, so
  -- let load_move set `move` on a stand-in for the shard.
  local routing = { prefix = prefix }
  load_move(routing, try_read("GET", prefix .. ":layout"))
  if routing.move then mark_for_migration(routing, group, "key task:" .. id) end
end

--@define may_have_lost_mark
-- Return whether a task's `merged` field may have expired while it was a dead letter, or been lost with Redis's data.
--@include predates_loss
local function may_have_lost_mark(shard, id)
  local was_redriven = redis.call("EXISTS", shard.prefix .. ":redriven:" .. id) == 1
  return was_redriven or predates_loss(shard, id)
end

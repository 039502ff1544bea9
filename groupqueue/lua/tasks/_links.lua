-- Link the id of a task that will never run to the task that runs in its place; see "Links" in README.md.
--
-- A link is the hash `task:<id>` of a duplicate or superseded call, and its `link` field is the id of that other task,
-- the target. A link should expire with the target's record, but that time is unknown until the target finishes. Until
-- then, the link's id waits in the list `links`, which expire_links works through.
--
-- A record is the list `result:<id>`: group, body, then "<token> <status> <ms> <detail>" entries; see _results.lua.

--@define follow_links
-- Follow up to `max_hops` links from an id, and return:
--   id             the last id that was reached, which is the given id if it has no link
--   is_superseded  whether any of the links has the kind "superseded"
--   is_complete    whether the last id is known to have no link in this shard
--@include try_read
local DEFAULT_MAX_HOPS = 10

local function follow_links(shard, id, max_hops)
  local target = { id = id, is_superseded = false, is_complete = false }
  for _ = 1, max_hops or DEFAULT_MAX_HOPS do
    local link, kind = unpack(try_read("HMGET", shard.prefix .. ":task:" .. target.id, "link", "kind") or {})
    if not link then
      target.is_complete = true
      break
    end
    target.id = link
    if kind == "superseded" then target.is_superseded = true end
  end
  return target
end

--@define read_link_target
-- Return the result of follow_links, with these further fields. It is cached for the rest of the call.
--   is_waiting  whether the target may still run
--   ttl_ms      how long its record is kept, or nil if it has none
--@include try_read
--@include follow_links
--@include is_kept
--@include is_task_head
local function is_target_waiting(shard, id)
  local key = shard.prefix .. ":result:" .. id
  local group = try_read("LINDEX", key, "0")
  -- A task without a record is waiting if it heads the group that is named after it (as an ungrouped task does), or if
  -- a durable queue still has its database row.
  if not group then return is_task_head(shard, id, id) or is_kept(shard, id) end
  local status = string.match(redis.call("LINDEX", key, "-1"), "^%d+ (%u+) ")
  if status == "SUCCESSFUL" then return false end
  local is_cancelled = redis.pcall("HEXISTS", shard.prefix .. ":task:" .. id, "cancel") == 1
  -- A failed task may have halted its group, and a cancelled one may still be running.
  if status == "FAILED" or is_cancelled then return is_task_head(shard, group, id) end
  return true
end

local function read_link_target(shard, id)
  shard.link_targets = shard.link_targets or {}
  if not shard.link_targets[id] then
    local target = follow_links(shard, id)
    -- If the chain was too long to follow to its end, assume that the task there is waiting.
    target.is_waiting = not target.is_complete or is_target_waiting(shard, target.id)
    local ttl_ms = redis.call("PTTL", shard.prefix .. ":result:" .. target.id)
    if ttl_ms > 0 then target.ttl_ms = ttl_ms end
    shard.link_targets[id] = target
  end
  return shard.link_targets[id]
end

--@define expire_links
-- Check the first `count` ids of `links`. If a link's target has finished, the link now expires with the target's
-- record. The other ids go to the end of the list.
--@include format_int
--@include try_read
--@include read_link_target
--@include is_task_head
--@include load_move

-- Set a link's final TTL if its target has finished. Return whether the link must be checked again later.
local function expire_link_if_finished(shard, id)
  local key = shard.prefix .. ":task:" .. id
  local target_id, merged, group, cancel_state =
    unpack(try_read("HMGET", key, "link", "merged", "group", "cancel") or {})
  if cancel_state then return false end -- mark_cancelled has set the TTL.
  if merged then
    -- This task has superseded others (see mark_merged). Its key expires like a link to the task itself.
    target_id = id
    -- read_link_target can't find the group of a task that has no record, so look there first.
    if is_task_head(shard, group or id, id) then return true end
  end
  if not target_id then return false end
  local target = read_link_target(shard, target_id)
  if target.id ~= target_id then -- Shorten the chain.
    redis.call("HSET", key, "link", target.id)
    if target.is_superseded then redis.call("HSET", key, "kind", "superseded") end
  end
  if target.is_waiting then return true end
  if merged == "message" then -- It has no result to link to.
    redis.call("DEL", key)
    return false
  end
  -- A target without a record may still be in the outbox, so keep its link for MIN_TASK_TTL_MS.
  local ttl_ms = format_int(target.ttl_ms or MIN_TASK_TTL_MS)
  if redis.call("HEXISTS", key, "body") == 1 then
    redis.call("PEXPIRE", key, ttl_ms, "LT") -- A displaced call's arguments mustn't outlast its own retention.
  else
    redis.call("PEXPIRE", key, ttl_ms)
  end
  return false
end

local function expire_links(shard, count)
  local list = shard.prefix .. ":links"
  if (try_read("LLEN", list) or 0) == 0 then return end
  -- Check nothing during resharding, when a target may be in another shard. A worker's call doesn't set `shard.move`,
  -- so let load_move set `move` on a stand-in for the shard.
  local routing = { prefix = shard.prefix }
  load_move(routing, try_read("GET", shard.prefix .. ":layout"))
  if routing.move then return end
  for _, id in ipairs(redis.call("LPOP", list, format_int(count))) do
    local is_pending = expire_link_if_finished(shard, id)
    if is_pending then redis.call("RPUSH", list, id) end
  end
  redis.call("PEXPIRE", list, format_int(PENDING_TASK_TTL_MS))
end

--@define link_tasks
-- Replace the records of up to 1,000 tasks with links. Each link has:
--   id      the task that will never run
--   target  the id of the task that runs in its place
--   group   the target's group, with which the link migrates
--   kind    "duplicate" or "superseded"
--   fields  optional {name, value, …}, from which `result` describes a displaced call; see link_duplicates
--   ttl_ms  optional: how long to keep a displaced call, which has already finished
-- Invariants: a key of the wrong type raises no error, because the caller has already written.
--@include format_int
--@include try_read
--@include load_move
--@include expire_links
--@lazy mark_for_migration
local CHECKS_PER_LINK = 2 -- More than one, so that `links` shrinks however fast links are created.

local function link_tasks(shard, links)
  if #links == 0 then return end
  local prefix = shard.prefix
  expire_links(shard, CHECKS_PER_LINK * #links)
  -- During resharding, new keys must be listed to migrate with their groups. A worker's call doesn't set `shard.move`,
  -- so let load_move set `move` on a stand-in for the shard.
  local routing = { prefix = prefix }
  load_move(routing, try_read("GET", prefix .. ":layout"))
  local ids = {}
  for _, link in ipairs(links) do
    local key = prefix .. ":task:" .. link.id
    -- The record of a delayed task is kept for longer.
    local ttl_ms = link.ttl_ms
      or math.max(PENDING_TASK_TTL_MS, redis.call("PTTL", prefix .. ":result:" .. link.target))
    redis.call("DEL", key, prefix .. ":result:" .. link.id)
    redis.call("HSET", key, "group", link.group, "link", link.target, "kind", link.kind, unpack(link.fields or {}))
    redis.call("PEXPIRE", key, format_int(ttl_ms))
    if routing.move then mark_for_migration(routing, link.group, "key task:" .. link.id) end
    if not link.ttl_ms then table.insert(ids, link.id) end
  end
  if #ids > 0 then
    redis.pcall("RPUSH", prefix .. ":links", unpack(ids))
    redis.call("PEXPIRE", prefix .. ":links", format_int(PENDING_TASK_TTL_MS))
  end
  shard.link_targets = nil -- The cache of read_link_target may have tasks that have just become links.
end

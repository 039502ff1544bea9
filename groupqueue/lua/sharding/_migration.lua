-- List the groups that must move to other shards, and detect failovers during the move.
--
-- core/operations/resharding.py takes each shard through these steps, while the queue stays in use:
--   1. `mark_migrating` scans the shard, and adds each group that belongs elsewhere to `leaving`. Other scripts mark
--      the data that they write meanwhile, because the scan could miss it.
--   2. `seal` closes that list. From then on, the shard redirects calls for a group that belongs elsewhere, unless
--      the group is in `leaving`.
--   3. `pack` moves the listed groups into batches, and `unpack` applies each batch on its target shard. Once the
--      target has all of a group, `pack` hands the group over by removing it from `leaving`.
--
-- Sealing and handing over both send callers to another shard, so a failover must not undo them. Each is therefore
-- preceded by an "intent": a replicated record of which primary is about to take the step. A different primary that
-- finds the intent assumes that the step was taken; see survived_failover.
--
-- The `move` hash holds the progress. On a source shard:
--   listed           the position of the scan; then LIST_COMPLETE, "prepared <primary id>" (the intent to seal), and
--                    finally LIST_SEALED
--   following        the position of the scan after its current page
--   dead             where mark_dead_letters continues
--   parcel, target   the number and target shard of the current batch
--   ids              the ids of the scheduled messages and tasks in that batch; see check_id_route
--   sent <target>    the number of the last batch that was packed for a target
--   drained <group>  the id of the primary that intends to hand the group over
-- On a target shard:
--   <source>         the number of the last batch that was received from a source
--   gap <source>     set if a batch from that source has been lost; see unpackers.follows
--@const LIST_COMPLETE "complete"
--@const LIST_SEALED "all"

--@define mark_for_migration
-- Add a group to `leaving` if it belongs in another shard. `shard.move` must be set; see load_move.
--   related  optional data that must move with the group but cannot be found from the group's name, as
--            "<kind> <name>", such as "key result:<id>"; see pack_related
--   order    when that data is packed. By default, it precedes the group's messages. A scheduled message passes its
--            due time, to follow them, and "+inf" means last.
-- Invariants: no group is added once the list is sealed, so a migrated group never returns.
--@include format_int
--@include get_parent_group
--@include hash_group
local function mark_for_migration(shard, group, related, order)
  group = get_parent_group(group) or group
  if group == "" then return end -- The empty name stands for the whole queue.
  local target = hash_group(group) % shard.move.shards
  if target == shard.number then return end
  local leaving_key = shard.prefix .. ":leaving"
  if shard.move.is_listing then redis.call("ZADD", leaving_key, format_int(target), group) end -- Not sealed yet.
  if related and redis.call("ZSCORE", leaving_key, group) then
    redis.call("ZADD", shard.prefix .. ":belongings:" .. group, order or "-1", related)
  end
end

--@define mark_dead_letters
-- Mark the next page of dead letters to migrate with their groups. Return whether it was the last page.
--@include mark_for_migration
local DEAD_LETTER_PAGE_SIZE = 100
local ENTRY_ID_DIGITS = 20 -- Enough for a 64-bit integer.

-- Zero-pad both numbers of a stream entry id. Dead letters are packed in string order, in which "5-10" would
-- otherwise precede "5-9".
local function pad_entry_id(entry_id)
  local padded = string.gsub(entry_id, "%d+", function(digits)
    return string.rep("0", ENTRY_ID_DIGITS - #digits) .. digits
  end)
  return padded
end

local function mark_dead_letters(shard)
  local move_key = shard.prefix .. ":move"
  local start = redis.call("HGET", move_key, "dead") or "-"
  local entries = redis.call("XRANGE", shard.prefix .. ":dead", start, "+", "COUNT", DEAD_LETTER_PAGE_SIZE)
  local last_id
  for _, entry in ipairs(entries) do
    local entry_id, fields = unpack(entry)
    local first_field, group = unpack(fields, 1, 2)
    -- Every dead letter starts with its group, unless it was added manually.
    if first_field == "group" then mark_for_migration(shard, group, "dead " .. pad_entry_id(entry_id)) end
    last_id = entry_id
  end
  if last_id then redis.call("HSET", move_key, "dead", "(" .. last_id) end
  return #entries < DEAD_LETTER_PAGE_SIZE
end

--@define is_listed
-- Return whether the scan for groups to migrate has finished, given the `listed` field of `move`.
local function is_listed(listed)
  if not listed then return false end
  local is_prepared = string.find(listed, "^prepared ") ~= nil
  return listed == LIST_COMPLETE or is_prepared or listed == LIST_SEALED
end

--@define get_last_token
-- Return the shard's last fencing token, or "0" if it has no valid token. The caller must name `fence` in open_shard.
--@include is_token
local function get_last_token(shard)
  local token = shard.size.fence -- For this key, open_shard stores the value instead of a size.
  if token and is_token(shard, token) then return token end
  return "0"
end

--@define get_primary_id
-- Return an id that changes with every failover, including one back to this server, or "unknown" if the user
-- is not allowed to run INFO.
local function get_primary_id()
  local info = redis.pcall("INFO", "server", "replication")
  local run_id = type(info) == "string" and string.match(info, "run_id:(%x+)")
  if not run_id then return "unknown" end
  -- The run id only changes with the process. The previous replication id changes whenever a replica is promoted.
  local previous_replication_id = string.match(info, "master_replid2:(%x+)") or ""
  return run_id .. previous_replication_id
end

--@define survived_failover
-- Return whether an intent was written by an earlier primary, given the primary id stored in it. Such an intent
-- was replicated, so that primary may already have performed the next step.
--@include get_primary_id
local function survived_failover(writer)
  if not writer or writer == "unknown" then return false end
  local current = get_primary_id()
  return current ~= "unknown" and current ~= writer
end

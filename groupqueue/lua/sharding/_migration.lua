-- Move groups between shards, and detect failovers during the move.

--@define mark_for_migration
-- Add a group to `leaving` if it belongs in another shard. `related` optionally identifies data that must
-- move with the group but cannot be found from its name, as "<kind> <name>"; see pack_group. `due` is the due
-- time of a scheduled message.
-- Invariants: no group is added once migration has started, so a migrated group never returns.
--@include format_int
--@include get_parent_group
--@include hash_group
local function mark_for_migration(shard, group, related, due)
  group = get_parent_group(group) or group
  local target, leaving = hash_group(group) % shard.move.shards, shard.prefix .. ":leaving"
  if target == shard.number or group == "" then return end
  if shard.move.is_listing then redis.call("ZADD", leaving, format_int(target), group) end
  if related and redis.call("ZSCORE", leaving, group) then
    redis.call("ZADD", shard.prefix .. ":belongings:" .. group, due or "-1", related)
  end
end

--@define mark_dead_letters
-- Mark the next page of dead letters to migrate with their groups. Return whether it was the last page.
--@include mark_for_migration
local DEAD_LETTER_PAGE_SIZE = 100

local function mark_dead_letters(shard)
  local move = shard.prefix .. ":move"
  local records = redis.call("XRANGE", shard.prefix .. ":dead", redis.call("HGET", move, "dead") or "-", "+",
    "COUNT", DEAD_LETTER_PAGE_SIZE)
  for _, record in ipairs(records) do
    -- Zero-pad the entry id so that it sorts correctly as a string.
    local entry = string.gsub(record[1], "%d+", function(part) return string.rep("0", 20 - #part) .. part end)
    if record[2][1] == "group" then mark_for_migration(shard, record[2][2], "dead " .. entry) end
  end
  if records[1] then redis.call("HSET", move, "dead", "(" .. records[#records][1]) end
  return #records < DEAD_LETTER_PAGE_SIZE
end

--@define is_listed
-- Return whether the scan for groups to migrate has finished. The `listed` field of `move` holds a cursor,
-- then "complete", "prepared <primary id>" and finally "all"; see sharding/seal.lua.
local function is_listed(listed)
  return listed == "complete" or listed == "all" or string.find(listed or "", "^prepared ") ~= nil
end

--@define pack_group
-- Pack as much of a group as fits in the migration batch. Return whether the group is fully packed.
-- Invariants: messages are packed from the head, followed by scheduled messages in order of due time.
--@include format_int
--@include format_score
--@include increment
--@include read
--@include get_tier
--@include set_flag
--@include get_gathering
--@include take_snooze
--@include pack_kept
--@include pack_related
--@include read_failures
local GROUP_STATE_HASHES = { "attempts", "failures", "outages", "errors", "unhandled", "details", "paused", "rates",
  "doomed", "wide" }

local function pack_group_state(shard, batch, name)
  read_failures(shard, name) -- Apply this shard's records of resumes, which the target may lack.
  for _, hash in ipairs(GROUP_STATE_HASHES) do
    local key = shard.prefix .. ":" .. hash
    local value = read("HMGET", key, name)[1]
    if value then
      batch.add("field", name, hash, value)
      redis.call("HDEL", key, name)
      if hash == "rates" or hash == "doomed" or hash == "wide" then
        set_flag(shard, hash, redis.call("HLEN", key) > 0)
      end
    end
  end
  redis.call("HDEL", shard.prefix .. ":holders", name) -- Left by an expired lease.
  pack_related(shard, batch, "key", "batch:" .. name)
  pack_related(shard, batch, "key", "blame:" .. name)
  pack_related(shard, batch, "key", "tat:" .. name)
end

-- Pack a group's or subgroup's list. The head is packed even if the batch is full.
local function pack_list(shard, batch, name)
  local prefix, list = shard.prefix, shard.prefix .. ":q:" .. name
  local depth, tier, packed = read("LLEN", list), get_tier(shard, name), 0
  local snoozed_ms, member = take_snooze(shard, name, redis.call("LINDEX", list, "0") or "")
  if snoozed_ms then batch.add("snooze", member, snoozed_ms) end
  pack_group_state(shard, batch, name)
  if depth > 0 or redis.call("HEXISTS", prefix .. ":prio", name) == 1 then
    -- The next claim in the target shard opens the rest of a window again.
    local due = not get_gathering(shard, name) and redis.call("ZSCORE", prefix .. ":ready:" .. tier, name)
    batch.add("group", name, tier, due ~= "inf" and due or format_score(shard.now), format_score(shard.now))
  end
  while packed < depth and (packed == 0 or batch.has_room()) do
    local element = redis.call("LPOP", list)
    local id = string.sub(element, 1, ID_LENGTH)
    pack_kept(shard, batch, id)
    batch.add("message", element)
    packed = packed + 1
    pack_related(shard, batch, "key", "redriven:" .. id)
    if shard.size.holding > 0 then pack_related(shard, batch, "scheduled", id, "scheduled:held") end
  end
  if packed > 0 then increment(prefix .. ":backlog", tier, format_int(-packed)) end
  if packed < depth then return false end
  redis.call("ZREM", prefix .. ":ready:" .. tier, name)
  redis.call("HDEL", prefix .. ":prio", name)
  return true
end

-- Pack sorted-set members up to `max_score` while the batch has room. Return whether all were packed.
local function pack_members(batch, key, max_score, pack_member)
  while batch.has_room() do
    local member, score = unpack(redis.call("ZRANGE", key, "-inf", max_score, "BYSCORE", "LIMIT", "0", "1",
      "WITHSCORES"))
    if not member then return true end
    pack_member(member, score)
    redis.call("ZREM", key, member)
    batch.bytes = batch.bytes + 1000 -- Bound the work even if the data no longer exists.
  end
  return false
end

local function pack_group(shard, batch, group)
  local related_key = shard.prefix .. ":belongings:" .. group
  local function pack_item(member) pack_related(shard, batch, string.match(member, "^(%a+) (.*)$")) end
  local function pack_subgroup(name, slot)
    pack_list(shard, batch, name)
    batch.add("lane", name, group, slot)
  end
  return pack_members(batch, related_key, "(0", pack_item)
    and pack_members(batch, shard.prefix .. ":places:" .. group, "+inf", pack_subgroup)
    and pack_list(shard, batch, group)
    and pack_members(batch, related_key, "+inf", pack_item)
end

--@define pack_related
-- Add an item related to a group to the migration batch, if it still exists.
--@include format_int
--@include flatten
--@include read_hash
--@include read_task_record
--@include delete_scheduled
--@include is_kept
--@include pack_kept
--@include get_entry_elements
local packers = {}

-- Keep the original key: publishers check it here until the group has migrated.
function packers.copy(shard, batch, name)
  local key = shard.prefix .. ":" .. name
  local kind = redis.call("TYPE", key).ok
  local id = kind == "list" and string.match(name, "^result:(.*)$")
  local values = kind == "string" and { redis.call("GET", key) } or kind == "hash" and flatten(read_hash(key))
    or id and read_task_record(shard, id)
  local task_id = id or string.match(name, "^task:(.*)$") -- A link has no record.
  if task_id then table.insert(batch.ids, task_id) end
  if values then batch.add("key", name, format_int(redis.call("PTTL", key)), kind, unpack(values)) end
  return values
end

function packers.key(shard, batch, name)
  if packers.copy(shard, batch, name) then redis.call("DEL", shard.prefix .. ":" .. name) end
end

function packers.relayed(shard, batch, name)
  local id, relayed = string.sub(name, 1, ID_LENGTH), "relayed:" .. string.sub(name, ID_LENGTH + 1)
  local stored = redis.call("ZSCORE", shard.prefix .. ":" .. relayed, id)
  if stored and not is_kept(shard, id) then
    batch.add("relayed", relayed, id, tonumber(stored) > 0 and "deleted" or "")
  end
end

-- This is packed last. An id that hasn't left with its message belongs to a finished one.
function packers.kept(shard, batch, id)
  pack_kept(shard, batch, id, true)
end

function packers.dead(shard, batch, entry)
  entry = string.gsub(entry, "%f[%d]0+(%d)", "%1")
  local record = redis.call("XRANGE", shard.prefix .. ":dead", entry, entry)[1]
  if not record then return end
  local fields = record[2]
  if fields[#fields - 1] ~= "died" then
    fields[#fields + 1], fields[#fields + 2] = "died", string.match(entry, "^%d+")
  end
  pack_kept(shard, batch, string.sub(get_entry_elements({ record })[1], 1, ID_LENGTH))
  batch.add("dead", "", unpack(fields))
  redis.call("XDEL", shard.prefix .. ":dead", entry)
end

function packers.scheduled(shard, batch, id, hash)
  local prefix = shard.prefix
  hash = hash or "scheduled:data"
  local stored = redis.call("HGET", prefix .. ":" .. hash, id)
  if not stored then return end
  pack_kept(shard, batch, id)
  batch.add("scheduled", id, redis.call("ZSCORE", prefix .. ":scheduled", id) or "0", hash, stored,
    redis.call("HGET", prefix .. ":scheduled:dedup", id) or "")
  table.insert(batch.ids, id)
  delete_scheduled(shard, { id })
end

local function pack_related(shard, batch, kind, ...)
  packers[kind](shard, batch, ...)
end

--@define unpack_row
-- Apply one migration row, {kind, name, value, …}. Record the due times of groups that received messages in
-- `shard.due`.
--@include add_topic_pauses
--@include format_int
--@include format_score
--@include increment
--@include get_tier
--@include set_flag
--@include expire_relayed
--@include get_parent_group
--@include unpack_kept
--@include discard_kept
--@include record_dead_letter
local unpackers = {}

function unpackers.kept(shard, ...)
  unpack_kept(shard, ...)
end

-- If this shard has lost the source's previous batch, it may lack the first messages of a group.
function unpackers.follows(shard, number, sender)
  if tonumber(redis.call("HGET", shard.prefix .. ":move", sender) or "0") < tonumber(number) then
    redis.call("HSET", shard.prefix .. ":move", "gap " .. sender, "1")
  end
  shard.has_gap = redis.call("HEXISTS", shard.prefix .. ":move", "gap " .. sender) == 1
end

-- This server's clock may lag the source's. Set `clock` so that claims do not mistake that for a backward
-- jump; see correct_clock_jump.
function unpackers.token(shard, token)
  if tonumber(token) <= math.max(shard.now_us, tonumber(shard.size.fence or "0") or 0) then return end
  local clock, ahead_ms = shard.prefix .. ":clock", format_int(math.ceil((tonumber(token) - shard.now_us) / 1000))
  shard.size.fence = token
  redis.call("SET", shard.prefix .. ":fence", token)
  redis.call("SET", clock, format_int(shard.now_us) .. " 0 0 0 0", "NX")
  redis.call("PEXPIRE", clock, ahead_ms)
end

function unpackers.arriving(shard, group, token)
  redis.call("HSET", shard.prefix .. ":moving", group, "0")
  unpackers.token(shard, token)
end

function unpackers.arrived(shard, group)
  redis.call("HDEL", shard.prefix .. ":moving", group)
end

-- Start a group; the following message rows belong to it. Adjust its due time so that clock skew adds no
-- delay.
function unpackers.group(shard, group, tier, due, packed_at)
  redis.call("HSETNX", shard.prefix .. ":prio", group, tier)
  due = math.max(0, tonumber(due) - math.max(0, tonumber(packed_at) - shard.now))
  shard.arriving = { group = group, tier = get_tier(shard, group), due = format_score(due) }
end

function unpackers.message(shard, element)
  local group = shard.arriving.group
  if shard.has_gap and not get_parent_group(group) and discard_kept(shard, string.sub(element, 1, ID_LENGTH)) then
    return
  end
  redis.call("RPUSH", shard.prefix .. ":q:" .. group, element)
  increment(shard.prefix .. ":backlog", shard.arriving.tier, "1")
  shard.due[group] = shard.arriving.due
end

function unpackers.field(shard, group, hash, value)
  redis.call("HSET", shard.prefix .. ":" .. hash, group, value)
end

function unpackers.snooze(shard, member, since_ms)
  redis.pcall("ZADD", shard.prefix .. ":snoozed", since_ms, member)
end

function unpackers.lane(shard, subgroup, group, slot)
  redis.call("ZADD", shard.prefix .. ":places:" .. group, slot, subgroup)
end

function unpackers.scheduled(shard, id, due, hash, stored, dedup_key)
  redis.call("ZADD", shard.prefix .. ":scheduled", due, id)
  redis.call("HSET", shard.prefix .. ":" .. hash, id, stored)
  if dedup_key ~= "" then redis.call("HSET", shard.prefix .. ":scheduled:dedup", id, dedup_key) end
  if hash == "scheduled:held" then shard.size.holding = shard.size.holding + 1 end
end

function unpackers.dead(shard, _, ...)
  redis.call("XADD", shard.prefix .. ":dead", "*", ...)
  record_dead_letter(shard, { ... }) -- The source's journal may never be applied.
end

-- Changing a schedule's group can leave an outdated record on another shard. If it replaced the current
-- record, the latest tick would be published again.
local function has_later_tick(key, fields)
  local tick_ms = 0
  for offset = 1, #fields, 2 do
    if fields[offset] == "tick" then tick_ms = tonumber(fields[offset + 1]) or 0 end
  end
  return (tonumber(redis.pcall("HGET", key, "tick")) or 0) > tick_ms
end

-- The source's `links` doesn't migrate; see expire_links.
local function list_if_linked(shard, id)
  local link, is_merged = unpack(redis.call("HMGET", shard.prefix .. ":task:" .. id, "link", "merged"))
  if not link and not is_merged then return end
  redis.pcall("RPUSH", shard.prefix .. ":links", id)
  redis.call("PEXPIRE", shard.prefix .. ":links", format_int(PENDING_TASK_TTL_MS))
end

function unpackers.key(shard, name, ttl_ms, kind, ...)
  local key = shard.prefix .. ":" .. name
  -- The publisher's task record must not replace the worker's.
  if kind == "list" and redis.call("EXISTS", key) == 1 then return end
  if string.find(name, "^schedule:") and has_later_tick(key, { ... }) then return end
  redis.call("DEL", key)
  redis.call(({ string = "SET", list = "RPUSH", hash = "HSET" })[kind], key, ...)
  if ttl_ms ~= "-1" then redis.call("PEXPIRE", key, ttl_ms) end
  local task_id = string.match(name, "^task:(.*)$")
  if task_id and kind == "hash" then list_if_linked(shard, task_id) end
  local watched = string.find(name, "^receipt:") and shard.prefix .. ":watched"
  if watched and tonumber(ttl_ms) > math.max(0, redis.call("PTTL", watched)) then
    redis.call("SET", watched, "1", "PX", ttl_ms)
  end
end

function unpackers.relayed(shard, name, id, deleted)
  local relayed = shard.prefix .. ":" .. name
  redis.call("ZADD", relayed, "NX", format_int(-shard.now_ms), id)
  if deleted ~= "" then expire_relayed(shard, relayed, string.gmatch(id, ".+")) end
end

function unpackers.stopped(shard, _, record)
  redis.call("HSET", shard.prefix .. ":meta", "stopped", record)
  set_flag(shard, "stopped", true)
end

function unpackers.topics(shard, _, lines)
  add_topic_pauses(shard, lines)
end

local function unpack_row(shard, row)
  unpackers[row[1]](shard, unpack(row, 2))
end

--@define get_primary_id
-- Return an id that changes with every failover, including one back to this server, or "unknown" if the user
-- is not allowed to run INFO.
local function get_primary_id()
  local info = redis.pcall("INFO", "server", "replication")
  local run_id = type(info) == "string" and string.match(info, "run_id:(%x+)")
  if not run_id then return "unknown" end
  return run_id .. (string.match(info, "master_replid2:(%x+)") or "")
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

-- Move groups between shards, and detect failovers during the move.

--@define mark_for_migration
-- mark_for_migration: note that a group is here, if it is to leave, and perhaps something that goes with it and is not
-- found by its name: "<kind> <name>", see pack_group. A scheduled message comes with its moment.
-- Invariants: once groups move, none is added: what has left never comes back.
--@include format_int
--@include get_parent_group
--@include hash_group
local function mark_for_migration(shard, group, belonging, due)
  group = get_parent_group(group) or group
  local target, leaving = hash_group(group) % shard.move.shards, shard.prefix .. ":leaving"
  if target == shard.number or group == "" then return end
  if shard.move.is_listing then redis.call("ZADD", leaving, format_int(target), group) end
  if belonging and redis.call("ZSCORE", leaving, group) then
    redis.call("ZADD", shard.prefix .. ":belongings:" .. group, due or "-1", belonging)
  end
end

--@define mark_dead_letters
-- mark_dead_letters: note the next dead letters as belonging to their groups; returns whether that was all of them.
--@include mark_for_migration
local LETTERS_AT_ONCE = 100

local function mark_dead_letters(shard)
  local move = shard.prefix .. ":move"
  local found = redis.call("XRANGE", shard.prefix .. ":dead", redis.call("HGET", move, "dead") or "-", "+",
    "COUNT", LETTERS_AT_ONCE)
  for _, letter in ipairs(found) do
    -- With zeros in front, entries sort as text in their order.
    local entry = string.gsub(letter[1], "%d+", function(part) return string.rep("0", 20 - #part) .. part end)
    if letter[2][1] == "group" then mark_for_migration(shard, letter[2][2], "dead " .. entry) end
  end
  if found[1] then redis.call("HSET", move, "dead", "(" .. found[#found][1]) end
  return #found < LETTERS_AT_ONCE
end

--@define is_listed
-- is_listed: return whether the field `listed` of `move` says that the scan for leaving groups has finished. It holds
-- a cursor, then "complete", "prepared <get_primary_id>" and "all"; see sharding/seal.lua.
local function is_listed(listed)
  return listed == "complete" or listed == "all" or string.find(listed or "", "^prepared ") ~= nil
end

--@define pack_group
-- pack_group: put as much of a group into a parcel as has room; returns whether nothing is left of it.
-- Invariants: messages go from the head on, and scheduled ones last, in the order of their moments.
--@include format_int
--@include format_score
--@include increment
--@include read
--@include get_tier
--@include set_flag
--@include pack_related
local NOTED_BY_NAME = { "attempts", "failures", "outages", "errors", "unhandled", "details", "paused", "rates",
  "doomed", "wide" }

local function pack_notes(shard, parcel, name)
  for _, hash in ipairs(NOTED_BY_NAME) do
    local key = shard.prefix .. ":" .. hash
    local value = read("HMGET", key, name)[1]
    if value then
      parcel.add("field", name, hash, value)
      redis.call("HDEL", key, name)
      if hash == "rates" or hash == "doomed" or hash == "wide" then set_flag(shard, hash, redis.call("HLEN", key) > 0) end
    end
  end
  redis.call("HDEL", shard.prefix .. ":holders", name) -- of a lease that ran out
  pack_related(shard, parcel, "key", "batch:" .. name)
  pack_related(shard, parcel, "key", "tat:" .. name)
end

-- Of a group, or of a started message of a wide one; the head goes in any case.
local function pack_list(shard, parcel, name)
  local prefix, list = shard.prefix, shard.prefix .. ":q:" .. name
  local depth, tier, taken = read("LLEN", list), get_tier(shard, name), 0
  pack_notes(shard, parcel, name)
  if depth > 0 or redis.call("HEXISTS", prefix .. ":prio", name) == 1 then
    local due = redis.call("ZSCORE", prefix .. ":ready:" .. tier, name)
    parcel.add("group", name, tier, due ~= "inf" and due or format_score(shard.now), format_score(shard.now))
  end
  while taken < depth and (taken == 0 or parcel.has_room()) do
    local element = redis.call("LPOP", list)
    local id = string.sub(element, 1, 32)
    parcel.add("message", element)
    taken = taken + 1
    pack_related(shard, parcel, "key", "redriven:" .. id)
    if shard.size.held > 0 then pack_related(shard, parcel, "scheduled", id, "scheduled:held") end
  end
  if taken > 0 then increment(prefix .. ":backlog", tier, format_int(-taken)) end
  if taken < depth then return false end
  redis.call("ZREM", prefix .. ":ready:" .. tier, name)
  redis.call("HDEL", prefix .. ":prio", name)
  return true
end

-- Takes the members of a zset out, up to a score, while there is room; returns whether none is left.
local function pack_members(parcel, key, upto, pack_one)
  while parcel.has_room() do
    local member, noted = unpack(redis.call("ZRANGE", key, "-inf", upto, "BYSCORE", "LIMIT", "0", "1", "WITHSCORES"))
    if not member then return true end
    pack_one(member, noted)
    redis.call("ZREM", key, member)
    parcel.bytes = parcel.bytes + 1000 -- what is gone by now is work as well
  end
  return false
end

local function pack_group(shard, parcel, group)
  local belongings = shard.prefix .. ":belongings:" .. group
  local function pack_noted(member) pack_related(shard, parcel, string.match(member, "^(%a+) (.*)$")) end
  local function pack_started(name, lane)
    pack_list(shard, parcel, name)
    parcel.add("lane", name, group, lane)
  end
  return pack_members(parcel, belongings, "(0", pack_noted)
    and pack_members(parcel, shard.prefix .. ":places:" .. group, "+inf", pack_started)
    and pack_list(shard, parcel, group)
    and pack_members(parcel, belongings, "+inf", pack_noted)
end

--@define pack_related
-- pack_related: put something that goes with a group into a parcel, unless it is gone by now.
--@include format_int
--@include flatten
--@include read_hash
--@include read_task_record
--@include delete_scheduled
local packers = {}

-- The key stays, too: publishers ask here for as long as the group has not left.
function packers.copy(shard, parcel, name)
  local key = shard.prefix .. ":" .. name
  local kind = redis.call("TYPE", key).ok
  local id = kind == "list" and string.match(name, "^result:(.*)$")
  local values = kind == "string" and { redis.call("GET", key) } or kind == "hash" and flatten(read_hash(key))
    or id and read_task_record(shard, id)
  if id then table.insert(parcel.ids, id) end
  if values then parcel.add("key", name, format_int(redis.call("PTTL", key)), kind, unpack(values)) end
  return values
end

function packers.key(shard, parcel, name)
  if packers.copy(shard, parcel, name) then redis.call("DEL", shard.prefix .. ":" .. name) end
end

function packers.relayed(shard, parcel, name)
  local id, relayed = string.sub(name, 1, 32), "relayed:" .. string.sub(name, 33)
  local noted = redis.call("ZSCORE", shard.prefix .. ":" .. relayed, id)
  if noted then parcel.add("relayed", relayed, id, tonumber(noted) > 0 and "deleted" or "") end
end

function packers.dead(shard, parcel, entry)
  entry = string.gsub(entry, "%f[%d]0+(%d)", "%1")
  local letter = redis.call("XRANGE", shard.prefix .. ":dead", entry, entry)[1]
  if not letter then return end
  local fields = letter[2]
  if fields[#fields - 1] ~= "died" then fields[#fields + 1], fields[#fields + 2] = "died", string.match(entry, "^%d+") end
  parcel.add("dead", "", unpack(fields))
  redis.call("XDEL", shard.prefix .. ":dead", entry)
end

function packers.scheduled(shard, parcel, id, hash)
  local prefix = shard.prefix
  hash = hash or "scheduled:data"
  local noted = redis.call("HGET", prefix .. ":" .. hash, id)
  if not noted then return end
  parcel.add("scheduled", id, redis.call("ZSCORE", prefix .. ":scheduled", id) or "0", hash, noted,
    redis.call("HGET", prefix .. ":scheduled:dedup", id) or "")
  table.insert(parcel.ids, id)
  delete_scheduled(shard, { id })
end

local function pack_related(shard, parcel, kind, ...)
  packers[kind](shard, parcel, ...)
end

--@define unpack_row
-- unpack_row: write what a row of a parcel says: {kind, name, value, …}. Notes in `shard.due` when the groups that
-- have got messages are due.
--@include format_int
--@include format_score
--@include increment
--@include get_tier
--@include set_flag
--@include expire_relayed
local unpackers = {}

-- This server's clock may be behind the other one's. `clock` tells claims that it has not gone back, see correct_clock_jump.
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

-- The messages that follow are this group's. It waits no longer than it would have by the other clock.
function unpackers.group(shard, group, tier, due, packed_at)
  redis.call("HSETNX", shard.prefix .. ":prio", group, tier)
  due = math.max(0, tonumber(due) - math.max(0, tonumber(packed_at) - shard.now))
  shard.arriving = { group = group, tier = get_tier(shard, group), due = format_score(due) }
end

function unpackers.message(shard, element)
  local group = shard.arriving.group
  redis.call("RPUSH", shard.prefix .. ":q:" .. group, element)
  increment(shard.prefix .. ":backlog", shard.arriving.tier, "1")
  shard.due[group] = shard.arriving.due
end

function unpackers.field(shard, group, hash, value)
  redis.call("HSET", shard.prefix .. ":" .. hash, group, value)
end

function unpackers.lane(shard, started, group, lane)
  redis.call("ZADD", shard.prefix .. ":places:" .. group, lane, started)
end

function unpackers.scheduled(shard, id, due, hash, noted, dedup_key)
  redis.call("ZADD", shard.prefix .. ":scheduled", due, id)
  redis.call("HSET", shard.prefix .. ":" .. hash, id, noted)
  if dedup_key ~= "" then redis.call("HSET", shard.prefix .. ":scheduled:dedup", id, dedup_key) end
  if hash == "scheduled:held" then shard.size.held = shard.size.held + 1 end
end

function unpackers.dead(shard, _, ...)
  redis.call("XADD", shard.prefix .. ":dead", "*", ...)
end

function unpackers.key(shard, name, left_ms, kind, ...)
  local key = shard.prefix .. ":" .. name
  if kind == "list" and redis.call("EXISTS", key) == 1 then return end -- a task's publisher came after its worker
  redis.call("DEL", key)
  redis.call(({ string = "SET", list = "RPUSH", hash = "HSET" })[kind], key, ...)
  if left_ms ~= "-1" then redis.call("PEXPIRE", key, left_ms) end
end

function unpackers.relayed(shard, name, id, deleted)
  local relayed = shard.prefix .. ":" .. name
  redis.call("ZADD", relayed, "NX", format_int(-shard.now_ms), id)
  if deleted ~= "" then expire_relayed(shard, relayed, string.gmatch(id, ".+")) end
end

function unpackers.stopped(shard, _, why)
  redis.call("HSET", shard.prefix .. ":meta", "stopped", why)
  set_flag(shard, "stopped", true)
end

local function unpack_row(shard, row)
  unpackers[row[1]](shard, unpack(row, 2))
end

--@define get_primary_id
-- get_primary_id: return an id that changes with every failover, including one back to this server, or "unknown" if the
-- user may not send INFO.
local function get_primary_id()
  local info = redis.pcall("INFO", "server", "replication")
  local run_id = type(info) == "string" and string.match(info, "run_id:(%x+)")
  if not run_id then return "unknown" end
  return run_id .. (string.match(info, "master_replid2:(%x+)") or "")
end

--@define survived_failover
-- survived_failover: return whether a marker, given as the get_primary_id stored in it, was written by an earlier primary.
-- Such a marker has been replicated, so that primary may have taken the step that it announces.
--@include get_primary_id
local function survived_failover(writer)
  if not writer or writer == "unknown" then return false end
  local current = get_primary_id()
  return current ~= "unknown" and current ~= writer
end

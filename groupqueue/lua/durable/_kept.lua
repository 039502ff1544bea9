-- Record which messages of a durable queue a shard has accepted, and what happens to them.
-- docs/internals/durability.md has the invariants.
--
-- A database keeps a row for each unfinished message. For each database, the shard has these keys:
--   kept:<database>       the id of each accepted message, with its position and group. Positions order a group.
--   changes:<database>    the journal, which tells the relay to delete or update rows; see append_changes
--   restoring:<database>  the groups that are partly restored
--   relayed:<database>    ids that must not be stored again
-- Some removals, such as a purge, aren't journalled. The relay then "sweeps" the shard to find the removed messages.
--@const FORGOTTEN_TTL_MS 60000
--@const UNKNOWN_POSITION 0
--@const CHANGE_ID_START 18
--@const CHANGE_HEADER_LENGTH 49

--@define read_durable
-- Return the value of the `durable` key, or false if no database keeps rows for this shard. It has these fields:
--   removals   the number of removed messages that record_changes has seen
--   databases  the names of the databases
-- The result is cached in `shard.durable`. A caller that has already read the key sets `shard.durable_text`.
--@include try_read
local function read_durable(shard)
  if shard.durable ~= nil then return shard.durable end
  local text = shard.durable_text or try_read("GET", shard.prefix .. ":durable")
  -- For example, "42 default billing".
  local removals, names = string.match(text or "", "^(%d+) (.+)$")
  if not names then
    shard.durable = false
    return false
  end
  local databases = {}
  for name in string.gmatch(names, "%S+") do databases[#databases + 1] = name end
  shard.durable = { removals = tonumber(removals), databases = databases }
  return shard.durable
end

--@define write_durable
-- Store the value of read_durable after it has changed.
--@include format_int
local function write_durable(shard)
  local key = shard.prefix .. ":durable"
  local durable = shard.durable
  if #durable.databases == 0 then return redis.call("DEL", key) end
  redis.call("SET", key, format_int(durable.removals) .. " " .. table.concat(durable.databases, " "))
end

--@define has_database
-- Return the index of a database in the value of read_durable, or nil.
--@include read_durable
local function has_database(shard, database)
  local durable = read_durable(shard)
  if not durable then return nil end
  for index, name in ipairs(durable.databases) do
    if name == database then return index end
  end
end

--@define count_unrecorded
-- Return the number of removed messages that record_changes hasn't seen.
-- `stats` counts every removal, so this is the difference between its counters and the recorded removals.
-- Declined messages are always journalled. They are left out of both, so that earlier releases, which don't know their
-- counter, get the same number.
--@include read_durable
--@include try_read
local function count_unrecorded(shard)
  local counters = try_read("HMGET", shard.prefix .. ":stats", "acked", "expired", "dead", "cancelled", "dropped",
    "trimmed", "purged")
  local total = 0
  for _, counter in ipairs(counters or {}) do total = total + (tonumber(counter) or 0) end
  local durable = read_durable(shard)
  if not durable then return total end
  return total - durable.removals
end

--@define add_database
-- Start recording changes for a database.
--@include format_int
--@include has_database
--@include write_durable
--@lazy count_unrecorded
local function add_database(shard, database)
  if has_database(shard, database) then return end
  shard.durable = shard.durable or { removals = 0, databases = {} }
  table.insert(shard.durable.databases, database)
  write_durable(shard)
  -- The messages that were removed until now have no rows in this database, so they need no sweep.
  redis.call("HSET", shard.prefix .. ":meta", "swept " .. database, format_int(count_unrecorded(shard)))
end

--@define format_kept
-- Return a value of `kept:<database>`. An ungrouped message's group is its id, which is omitted to save memory.
--@include format_int
local function format_kept(id, position, group)
  return format_int(position) .. " " .. (group == id and "" or group)
end

--@define parse_kept
-- Return the position and group from a value of `kept:<database>`. The position may be UNKNOWN_POSITION.
local function parse_kept(id, value)
  local position, group = string.match(value, "^(%d+) (.*)$")
  if not group or group == "" then group = id end
  return tonumber(position) or UNKNOWN_POSITION, group
end

--@define is_intact
-- Return whether the shard has a kept row's id and isn't restoring its group. If `position` is given, the shard
-- must have that position too, which proves that it has all earlier rows of the group.
--@include read
--@include parse_kept
local function is_intact(shard, database, id, position)
  local value = read("HMGET", shard.prefix .. ":kept:" .. database, id)[1]
  if not value then return false end
  local stored_position, group = parse_kept(id, value)
  if position and position ~= stored_position then return false end
  local is_restoring = read("HMGET", shard.prefix .. ":restoring:" .. database, group)[1]
  return not is_restoring
end

--@define append_changes
-- Append "<kind><time in µs: 16 digits><id><detail>" to a database's journal for each of up to 1,000 ids that
-- it keeps. The kinds and their details are:
--   F  finished               nothing or, for a superseded task, the id of the call that runs in its place
--   D  dead-lettered          the dead letter's fields; see encode_fields
--   R  redriven to the front  the script's time in µs
--   T  redriven to the tail   the same
--   O  follows each R         the message's order; see dead_letters/_redrives.lua. Earlier releases ignore this kind
--   E  edited                 the new body
--   S  rescheduled            the new due time in ms
-- Invariants: a key of the wrong type raises no error, because the caller has already written.
--@include try_read
local function append_changes(shard, database, kind, ids, detail)
  local entries = {}
  -- A row ignores a change that is no later than its last one, so each of a script's changes gets its own time.
  shard.change_us = shard.change_us or shard.now_us
  local kept_values = try_read("HMGET", shard.prefix .. ":kept:" .. database, unpack(ids))
  if not kept_values then return end
  for index, value in ipairs(kept_values) do
    if value then
      shard.change_us = shard.change_us + 1
      entries[#entries + 1] = kind .. string.format("%016d", shard.change_us) .. ids[index] .. (detail or "")
    end
  end
  if #entries > 0 then redis.pcall("RPUSH", shard.prefix .. ":changes:" .. database, unpack(entries)) end
end

--@define record_changes
-- Journal a change to up to 1,000 elements or ids; see append_changes. Finished and dead-lettered messages count
-- as recorded removals, whether or not they are kept.
--@include read_durable
--@include write_durable
--@include append_changes
local function record_changes(shard, kind, elements, detail)
  if not elements[1] then return end
  if not read_durable(shard) then return end -- Also sets `shard.durable`.
  local ids = {}
  for index, element in ipairs(elements) do ids[index] = string.sub(element, 1, ID_LENGTH) end
  for _, database in ipairs(shard.durable.databases) do append_changes(shard, database, kind, ids, detail) end
  local is_removal = kind == CHANGE_FINISHED or kind == CHANGE_DEAD
  if is_removal then
    shard.durable.removals = shard.durable.removals + #ids
    write_durable(shard)
  end
end

--@define journal_finished
-- Journal that a message must not be restored. Unlike record_changes, this doesn't count a removal.
--@include read_durable
--@include append_changes
local function journal_finished(shard, id)
  local durable = read_durable(shard)
  if not durable then return end
  for _, database in ipairs(durable.databases) do append_changes(shard, database, CHANGE_FINISHED, { id }) end
end

--@define record_cascade
-- Journal that a group's remaining messages are being dead-lettered because the message `head_id` has failed. If
-- `head_id` is "", journal that this has ended. The entry has the kind G, an id of zeros, and the detail
-- "<head id> <group>".
-- `unless_partial` skips a database that is still restoring the group, whose other rows must be dead-lettered too.
--@include read_durable
local function record_cascade(shard, group, head_id, unless_partial)
  local durable = read_durable(shard)
  if not durable then return end
  local entry = string.format("G%016d", shard.now_us) .. string.rep("0", ID_LENGTH) .. head_id .. " " .. group
  for _, database in ipairs(durable.databases) do
    local is_skipped = unless_partial and redis.pcall("HEXISTS", shard.prefix .. ":restoring:" .. database, group) == 1
    if not is_skipped then redis.pcall("RPUSH", shard.prefix .. ":changes:" .. database, entry) end
  end
end

--@define record_dead_letter
-- Journal a dead letter, given its fields as {name, value, …}.
--@include format_int
--@include read_durable
--@include record_changes

-- Return "<name> <length> <value>" for each field, joined together, and the element. The group, tier and element
-- aren't encoded, because the kept row has them. `died` always is, because a restored entry gets a new stream id.
local function encode_fields(fields, now_ms)
  local parts = {}
  local element
  local died = format_int(now_ms)
  for index = 1, #fields, 2 do
    local name = fields[index]
    local value = fields[index + 1]
    if name == "element" then
      element = value
    elseif name == "died" then
      died = value
    elseif name ~= "group" and name ~= "tier" then
      parts[#parts + 1] = name .. " " .. format_int(#value) .. " " .. value
    end
  end
  parts[#parts + 1] = "died " .. format_int(#died) .. " " .. died
  return table.concat(parts), element
end

local function record_dead_letter(shard, fields)
  if not read_durable(shard) then return end
  local detail, element = encode_fields(fields, shard.now_ms)
  record_changes(shard, CHANGE_DEAD, { element }, detail)
end

--@define get_entry_elements
-- Return the elements of entries of the `dead` stream.
local function get_entry_elements(entries)
  local elements = {}
  for _, entry in ipairs(entries) do
    local fields = entry[2] -- An entry is {stream id, {name, value, …}}.
    local element = ""
    for index = 1, #fields, 2 do
      if fields[index] == "element" then element = fields[index + 1] end
    end
    elements[#elements + 1] = element
  end
  return elements
end

--@define forget_kept
-- Forget up to 1,000 ids whose rows have been deleted. They stay in `relayed` for a minute, because a sender may have
-- read a row just before its deletion, and must not store the message again.
--@include format_int
--@include parse_kept
--@include read
--@include load_move
--@lazy mark_for_migration
local function forget_kept(shard, database, ids)
  if #ids == 0 then return end
  local kept = shard.prefix .. ":kept:" .. database
  local members = {} -- The arguments of ZADD: {score, id, …}.
  local expires_ms = format_int(shard.now_ms + FORGOTTEN_TTL_MS)
  -- Sets `shard.move` during resharding, when the records written below must move with their groups.
  load_move(shard, read("GET", shard.prefix .. ":layout"))
  for index, value in ipairs(redis.call("HMGET", kept, unpack(ids))) do
    if value then
      members[#members + 1] = expires_ms
      members[#members + 1] = ids[index]
      if shard.move then
        local _, group = parse_kept(ids[index], value)
        mark_for_migration(shard, group, "relayed " .. ids[index] .. database)
      end
    end
  end
  if #members > 0 then redis.call("ZADD", shard.prefix .. ":relayed:" .. database, unpack(members)) end
  redis.call("HDEL", kept, unpack(ids))
end

--@define advance_marker
-- Record a step of a sequence of calls, and return true. Return false if the shard lacks the previous step, and
-- so has lost writes since then.
--@include format_int
--@include read
-- Less than FORGOTTEN_TTL_MS, so that a restore that has read a deleted row fails before the id leaves `relayed`.
local MARKER_TTL_MS = "30000"

local function advance_marker(shard, marker, step)
  local key = shard.prefix .. ":marker:" .. marker
  local stored = tonumber(read("GET", key) or "0") or 0
  local is_next_step = stored == step - 1
  local is_retry = stored == step
  if not (is_next_step or is_retry) then return false end
  redis.call("SET", key, format_int(step), "PX", MARKER_TTL_MS)
  return true
end

--@define get_scan_version
-- Return a value that changes when messages move in a way that a scan could miss; see `scan_ids`.
--@include read
--@include try_read
local function get_scan_version(shard)
  local redriven = try_read("HGET", shard.prefix .. ":stats", "redriven") or "0"
  return redriven .. " " .. (read("GET", shard.prefix .. ":layout") or "")
end

--@define count_replayed
-- Return the number of messages that have been restored recently. A day without a restore resets it.
--@include try_read
local function count_replayed(shard)
  local RETENTION_MS = 86400000
  local record = try_read("HMGET", shard.prefix .. ":meta", "replayed") or {}
  -- The field is "<count> <time of the last restore in ms>".
  local count, last_ms = string.match(record[1] or "", "^(%d+) (%d+)$")
  if not count then return 0 end
  local age_ms = math.abs(shard.now_ms - tonumber(last_ms)) -- The clock may have gone back.
  if age_ms >= RETENTION_MS then return 0 end
  return tonumber(count)
end

-- Record which messages of a durable queue a shard has accepted, and what happens to them.
-- docs/internals/durability.md has the invariants.
--@const FORGOTTEN_TTL_MS 60000

--@define read_durable
-- Return {removals, databases} from the `durable` key, or false if no database keeps rows for this shard. A
-- caller that has already read the key sets `shard.durable_text`.
--@include try_read
local function read_durable(shard)
  if shard.durable == nil then
    local text = shard.durable_text or try_read("GET", shard.prefix .. ":durable")
    local removals, names = string.match(text or "", "^(%d+) (.+)$")
    shard.durable = names and { removals = tonumber(removals), databases = {} } or false
    for name in string.gmatch(names or "", "%S+") do table.insert(shard.durable.databases, name) end
  end
  return shard.durable
end

--@define write_durable
-- Store the value of read_durable after it has changed.
--@include format_int
local function write_durable(shard)
  local key, durable = shard.prefix .. ":durable", shard.durable
  if not durable.databases[1] then return redis.call("DEL", key) end
  redis.call("SET", key, format_int(durable.removals) .. " " .. table.concat(durable.databases, " "))
end

--@define has_database
-- Return the index of a database in the value of read_durable, or nil.
--@include read_durable
local function has_database(shard, database)
  local durable = read_durable(shard)
  for index, name in ipairs(durable and durable.databases or {}) do
    if name == database then return index end
  end
end

--@define count_unrecorded
-- Return the number of removed messages that record_changes hasn't seen.
--@include read_durable
--@include try_read
local function count_unrecorded(shard)
  local counters = try_read("HMGET", shard.prefix .. ":stats", "acked", "expired", "dead", "cancelled", "dropped",
    "trimmed", "purged")
  local total = 0
  for _, counter in ipairs(counters or {}) do total = total + (tonumber(counter) or 0) end
  return total - (read_durable(shard) and shard.durable.removals or 0)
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
  redis.call("HSET", shard.prefix .. ":meta", "swept " .. database, format_int(count_unrecorded(shard)))
end

--@define format_kept
-- Return a value of `kept:<database>`. The group is omitted if it is the message's id.
--@include format_int
local function format_kept(id, position, group)
  return format_int(position) .. " " .. (group == id and "" or group)
end

--@define parse_kept
-- Return the position and group from a value of `kept:<database>`. Position 0 is unknown.
local function parse_kept(id, value)
  local position, group = string.match(value, "^(%d+) (.*)$")
  return tonumber(position) or 0, group ~= "" and group or id
end

--@define is_intact
-- Return whether the shard has a kept row's id and isn't restoring its group. If `position` is given, the shard
-- must have that position too, which proves that it has all earlier rows of the group.
--@include read
--@include parse_kept
local function is_intact(shard, database, id, position)
  local value = read("HMGET", shard.prefix .. ":kept:" .. database, id)[1]
  if not value then return false end
  local stored, group = parse_kept(id, value)
  if position and position ~= stored then return false end
  return not read("HMGET", shard.prefix .. ":restoring:" .. database, group)[1]
end

--@define append_changes
-- Append "<kind><time in µs: 16 digits><id><detail>" to a database's journal for each of up to 1,000 ids that
-- it keeps. The kinds are F (finished), D (dead-lettered, with the fields; see encode_fields), R and T
-- (redriven to the front or tail, with the call's time), E (edited, with the body) and S (rescheduled, with the due
-- time). For a superseded task, F has the id of the survivor.
-- Invariants: a key of the wrong type raises no error, because the caller has already written.
--@include try_read
local function append_changes(shard, database, kind, ids, detail)
  local entries = {}
  shard.change_us = shard.change_us or shard.now_us
  for index, value in ipairs(try_read("HMGET", shard.prefix .. ":kept:" .. database, unpack(ids)) or {}) do
    if value then
      shard.change_us = shard.change_us + 1
      entries[#entries + 1] = kind .. string.format("%016d", shard.change_us) .. ids[index] .. (detail or "")
    end
  end
  if entries[1] then redis.pcall("RPUSH", shard.prefix .. ":changes:" .. database, unpack(entries)) end
end

--@define record_changes
-- Journal a change to up to 1,000 elements or ids; see append_changes. Finished and dead-lettered messages count
-- as recorded removals, whether or not they are kept.
--@include read_durable
--@include write_durable
--@include append_changes
local function record_changes(shard, kind, elements, detail)
  if not (elements[1] and read_durable(shard)) then return end
  local ids = {}
  for index, element in ipairs(elements) do ids[index] = string.sub(element, 1, ID_LENGTH) end
  for _, database in ipairs(shard.durable.databases) do append_changes(shard, database, kind, ids, detail) end
  if kind == "F" or kind == "D" then
    shard.durable.removals = shard.durable.removals + #ids
    write_durable(shard)
  end
end

--@define record_doom
-- Journal that a group's remaining messages are being dead-lettered because of `head_id`, or no longer are if it is
-- "". The entry has the kind G, an id of zeros, and the detail "<head id> <group>". With `unless_partial`, a
-- database that has more of the group to restore isn't told.
--@include read_durable
local function record_doom(shard, group, head_id, unless_partial)
  for _, database in ipairs(read_durable(shard) and shard.durable.databases or {}) do
    if not unless_partial or redis.pcall("HEXISTS", shard.prefix .. ":restoring:" .. database, group) ~= 1 then
      redis.pcall("RPUSH", shard.prefix .. ":changes:" .. database,
        string.format("G%016d", shard.now_us) .. string.rep("0", ID_LENGTH) .. head_id .. " " .. group)
    end
  end
end

--@define record_dead_letter
-- Journal a dead letter, given its fields as {name, value, …}. Its group and element are in the kept row.
--@include format_int
--@include read_durable
--@include record_changes
local function encode_fields(fields, now_ms)
  local parts, element, died = {}, nil, format_int(now_ms)
  for index = 1, #fields, 2 do
    local name, value = fields[index], fields[index + 1]
    if name == "element" then
      element = value
    elseif name == "died" then
      died = value
    elseif name ~= "group" and name ~= "tier" then
      parts[#parts + 1] = name .. " " .. format_int(#value) .. " " .. value
    end
  end
  return table.concat(parts) .. "died " .. format_int(#died) .. " " .. died, element
end

local function record_dead_letter(shard, fields)
  if not read_durable(shard) then return end
  local detail, element = encode_fields(fields, shard.now_ms)
  record_changes(shard, "D", { element }, detail)
end

--@define get_entry_elements
-- Return the elements of entries of the `dead` stream.
local function get_entry_elements(entries)
  local elements = {}
  for _, entry in ipairs(entries) do
    local element = ""
    for index = 1, #entry[2], 2 do
      if entry[2][index] == "element" then element = entry[2][index + 1] end
    end
    elements[#elements + 1] = element
  end
  return elements
end

--@define forget_kept
-- Forget up to 1,000 ids whose rows have been deleted. They stay in `relayed` for a minute, because a row may have
-- been read just before its deletion.
--@include format_int
--@include parse_kept
--@include read
--@include load_move
--@lazy mark_for_migration
local function forget_kept(shard, database, ids)
  if not ids[1] then return end
  local kept, members = shard.prefix .. ":kept:" .. database, {}
  local expires_ms = format_int(shard.now_ms + FORGOTTEN_TTL_MS)
  load_move(shard, read("GET", shard.prefix .. ":layout"))
  for index, value in ipairs(redis.call("HMGET", kept, unpack(ids))) do
    if value then
      members[#members + 1], members[#members + 2] = expires_ms, ids[index]
      if shard.move then
        local _, group = parse_kept(ids[index], value)
        mark_for_migration(shard, group, "relayed " .. ids[index] .. database)
      end
    end
  end
  if members[1] then redis.call("ZADD", shard.prefix .. ":relayed:" .. database, unpack(members)) end
  redis.call("HDEL", kept, unpack(ids))
end

--@define advance_marker
-- Record a step of a sequence of calls, and return true. Return false if the shard lacks the previous step, and
-- so has lost writes since then.
--@include format_int
--@include read
local MARKER_TTL_MS = "30000" -- Less than FORGOTTEN_TTL_MS.

local function advance_marker(shard, marker, step)
  local key = shard.prefix .. ":marker:" .. marker
  local stored = tonumber(read("GET", key) or "0") or 0
  if stored ~= step - 1 and stored ~= step then return false end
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
-- Return the number of messages that have been restored since the last day without any.
--@include try_read
local function count_replayed(shard)
  local RETENTION_MS = 86400000
  local record = try_read("HMGET", shard.prefix .. ":meta", "replayed") or {}
  local count, last_ms = string.match(record[1] or "", "^(%d+) (%d+)$")
  return count and math.abs(shard.now_ms - tonumber(last_ms)) < RETENTION_MS and tonumber(count) or 0
end

-- changes: remove the page of a database's journal that has been applied, and read the next page.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] database  string   database name
-- ARGV[2] count     integer  number of entries that were applied, 0..500
-- ARGV[3] headers   string   the header (kind, time and id) of each of these entries, joined together
-- ARGV[4] deferred  string   space-separated ids whose entries return to the end of the journal
-- ARGV[5] keep      0 | 1    1 removes nothing. `count` is then the number of entries that have been read, and `headers`
--                            only has those of the first and the last
-- Reply {length of the journal, {entry, …}, 1 if a sweep is needed or else 0, index of the first entry}
--   See append_changes in durable/_kept.lua for the entries. A page has at most 500 entries or about 4 MB.
--   The entry of a superseded task only names its survivor while that id is in `kept:<database>`.
-- Invariants: nothing is removed unless the journal starts with exactly the applied entries. An id is only forgotten
-- here after its row has been deleted.
-- The journal tells the relay which rows to delete or update. An entry is "<kind><time in µs><id><detail>". Some
-- removals, such as a purge, aren't journalled, and the relay finds those by scanning the shard, which is a "sweep".
--@include open_shard
--@include read
--@include format_int
--@include forget_kept
--@include has_database
--@include count_unrecorded
local PAGE_SIZE = 500
local CHUNK_SIZE = 50
local MAX_BYTES = 4194304

local database = ARGV[1]
local count = tonumber(ARGV[2])
local headers = ARGV[3]
local deferred = ARGV[4]
local keep = ARGV[5] == "1"
local shard = open_shard(KEYS[1], { "meta", "kept:" .. database })
local journal = shard.prefix .. ":changes:" .. database
read("ZCARD", shard.prefix .. ":relayed:" .. database) -- Check the key's type.

local function get_header(index)
  local entry = read("LINDEX", journal, format_int(index)) or ""
  return string.sub(entry, 1, CHANGE_HEADER_LENGTH)
end

-- Deferred entries come around again with their headers, so a page's ends don't identify the entries in between.
local function starts_with_applied_page()
  local found = {}
  for index, entry in ipairs(read("LRANGE", journal, "0", format_int(count - 1))) do
    found[index] = string.sub(entry, 1, CHANGE_HEADER_LENGTH)
  end
  return table.concat(found) == headers
end

-- Remove the applied entries, move the deferred entries to the end, and forget the ids of the finished messages.
local function remove_applied_page()
  local is_deferred = {}
  for id in string.gmatch(deferred, "%S+") do is_deferred[id] = true end
  local finished_ids = {}
  for _, entry in ipairs(redis.call("LPOP", journal, format_int(count))) do
    local kind = string.sub(entry, 1, 1)
    local id = string.sub(entry, CHANGE_ID_START, CHANGE_HEADER_LENGTH)
    if is_deferred[id] then
      redis.call("RPUSH", journal, entry)
    elseif kind == CHANGE_FINISHED then
      finished_ids[#finished_ids + 1] = id
    end
  end
  forget_kept(shard, database, finished_ids)
end

-- A survivor whose id has been forgotten is finished, and one from another database has no row in this database.
local function omit_unknown_survivor(entry)
  local names_survivor = string.sub(entry, 1, 1) == CHANGE_FINISHED and #entry > CHANGE_HEADER_LENGTH
  if not names_survivor then return entry end
  local survivor_id = string.sub(entry, CHANGE_HEADER_LENGTH + 1)
  if redis.call("HEXISTS", shard.prefix .. ":kept:" .. database, survivor_id) == 1 then return entry end
  return string.sub(entry, 1, CHANGE_HEADER_LENGTH)
end

-- Return the entries from index `start`. An entry can hold a whole body, so read in chunks to limit the size.
local function read_journal_page(start, length)
  local wanted = math.min(length - start, PAGE_SIZE)
  local entries = {}
  local bytes = 0
  while #entries < wanted and bytes < MAX_BYTES do
    local index = start + #entries
    for _, entry in ipairs(redis.call("LRANGE", journal, format_int(index), format_int(index + CHUNK_SIZE - 1))) do
      entries[#entries + 1] = omit_unknown_survivor(entry)
      bytes = bytes + #entry
    end
  end
  return entries
end

-- The headers don't match if another client has removed entries since the caller read them. Reading then starts again.
local start = 0
if count > 0 then
  if keep then
    -- Deferring keeps the entries' cyclic order, so only entries that are newer than the first read can be skipped.
    if get_header(0) .. get_header(count - 1) == headers then start = count end
  elseif starts_with_applied_page() then
    remove_applied_page()
  end
end

local length = read("LLEN", journal)
local entries = read_journal_page(start, length)
-- `swept` is the number of unjournalled removals that sweeps have accounted for.
local swept = tonumber(redis.call("HGET", shard.prefix .. ":meta", "swept " .. database) or "")
local needs_sweep = has_database(shard, database) and swept ~= count_unrecorded(shard)
return { length, entries, needs_sweep and 1 or 0, start }

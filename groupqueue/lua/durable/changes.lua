-- changes: remove the page of a database's journal that has been applied, and read the next page.
-- FLAGS allow-oom
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] database  string   database name
-- ARGV[2] count     integer  number of entries that were applied, 0..500
-- ARGV[3] first     string   the first 49 bytes of the first of them
-- ARGV[4] last      string   the same for the last of them
-- ARGV[5] deferred  string   space-separated ids whose entries return to the end of the journal
-- ARGV[6] keep      0 | 1    1 removes nothing, and `count` is then the number of entries that have been read
-- Reply {length of the journal, {entry, …}, 1 if a sweep is needed or else 0, index of the first entry}
--   See append_changes in durable/_kept.lua for the entries. A page has at most 500 entries or about 4 MB.
-- Invariants: nothing is removed if another client has removed the page first. An id is only forgotten here after
-- its row has been deleted.
--@include open_shard
--@include read
--@include format_int
--@include forget_kept
--@include has_database
--@include count_unrecorded
local PAGE_SIZE, CHUNK_SIZE, MAX_BYTES = 500, 50, 4194304

local database, count = ARGV[1], tonumber(ARGV[2])
local first, last, deferred, keep = ARGV[3], ARGV[4], ARGV[5], ARGV[6] == "1"
local shard = open_shard(KEYS[1], { "meta", "kept:" .. database })
local journal = shard.prefix .. ":changes:" .. database
read("ZCARD", shard.prefix .. ":relayed:" .. database)

local function get_header(index) return string.sub(read("LINDEX", journal, format_int(index)) or "", 1, 49) end

-- If another client has removed entries, reading starts again.
local start = keep and count > 0 and get_header(count - 1) == last and count or 0
if not keep and count > 0 and get_header(0) == first and get_header(count - 1) == last then
  local finished, is_deferred = {}, {}
  for id in string.gmatch(deferred, "%S+") do is_deferred[id] = true end
  for _, entry in ipairs(redis.call("LPOP", journal, format_int(count))) do
    local id = string.sub(entry, 18, 49)
    if is_deferred[id] then
      redis.call("RPUSH", journal, entry)
    elseif string.sub(entry, 1, 1) == "F" then
      finished[#finished + 1] = id
    end
  end
  forget_kept(shard, database, finished)
end

local length, entries, bytes = read("LLEN", journal), {}, 0
while #entries < math.min(length - start, PAGE_SIZE) and bytes < MAX_BYTES do
  local index = start + #entries
  for _, entry in ipairs(redis.call("LRANGE", journal, format_int(index), format_int(index + CHUNK_SIZE - 1))) do
    entries[#entries + 1], bytes = entry, bytes + #entry
  end
end
local swept = redis.call("HGET", shard.prefix .. ":meta", "swept " .. database)
local needs_sweep = has_database(shard, database) and tonumber(swept or "") ~= count_unrecorded(shard)
return { length, entries, needs_sweep and 1 or 0, start }

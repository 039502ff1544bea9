-- errors: list failing groups and their errors, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string   scan cursor; starts and ends at "0"
-- ARGV[2] limit   integer  approximate groups to scan, 1..10000; small hashes are read in full
-- Reply {total groups with an error, cursor, now_ms, rows}
--   rows  one string, which is much faster to parse than nested arrays. Byte 253 separates the rows and byte 254
--         their fields; neither occurs in UTF-8. The fields are group, topic, error, error kind, origin (see
--         get_error_origin) and the times of the halt, the first failure and the last. Unknown values are "".
-- Invariants: read-only.
--@include open_shard
--@include normalize_error
--@include get_error_origin
local CHUNK_SIZE = 500

local cursor, limit = ARGV[1], ARGV[2]
local shard = open_shard(KEYS[1], { "errors", "details", "unhandled", "failures", "paused" })
local page = redis.call("HSCAN", shard.prefix .. ":errors", cursor, "COUNT", limit)
local names, texts, kinds, rows = {}, {}, {}, {}

local function add_row(group, text, details, failures, paused)
  local last_ms, topic = string.match(details or "", "^(%d+) ([^\n]*)")
  kinds[text] = kinds[text] or normalize_error(text)
  rows[#rows + 1] = group .. "\254" .. (topic or "") .. "\254" .. text .. "\254" .. kinds[text]
    .. "\254" .. get_error_origin(text, details or "") .. "\254" .. (string.match(paused or "", "^halted (%d+)") or "")
    .. "\254" .. (string.match(failures or "", " (%d+)$") or "") .. "\254" .. (last_ms or "")
end

for index = 1, #page[2], 2 do names[#names + 1], texts[#texts + 1] = page[2][index], page[2][index + 1] end
for start = 1, #names, CHUNK_SIZE do
  local stop = math.min(start + CHUNK_SIZE - 1, #names)
  local function read_fields(name)
    if shard.size[name] == 0 then return {} end
    return redis.call("HMGET", shard.prefix .. ":" .. name, unpack(names, start, stop))
  end
  local details, unhandled, failures, paused =
    read_fields("details"), read_fields("unhandled"), read_fields("failures"), read_fields("paused")
  for index = start, stop do
    local offset = index - start + 1
    add_row(names[index], texts[index], details[offset] or unhandled[offset], failures[offset], paused[offset])
  end
end
return { shard.size.errors, page[1], shard.now_ms, table.concat(rows, "\253") }

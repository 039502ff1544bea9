-- errors: list failing groups and their errors, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string   scan cursor; starts and ends at "0"
-- ARGV[2] limit   integer  approximate groups to list, 1..10000; small hashes are read in full
-- Reply {total groups with an error, cursor, now_ms, rows}
--   rows  one string, which is much faster to parse than nested arrays. Byte 253 separates the rows and byte 254
--         their fields; neither occurs in UTF-8. The fields are group, topic, error, error kind, origin (see
--         get_error_origin) and the times of the halt, the first failure and the last. Unknown values are "".
-- Invariants: read-only. Groups that wait for a paused topic or a handler are in `errors` too, because every release
-- deletes their state through it. They aren't listed or counted, and a call skips about MAX_SKIPPED of them at most.
--@include open_shard
--@include format_int
--@include normalize_error
--@include get_error_origin
local CHUNK_SIZE, MAX_SKIPPED = 500, 20000

local cursor, limit = ARGV[1], tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "errors", "details", "unhandled", "failures", "paused" })
local names, texts, kinds, rows, skipped = {}, {}, {}, {}, 0

local function read_fields(name, groups, start)
  if shard.size[name] == 0 then return {} end
  local stop = math.min(start + CHUNK_SIZE - 1, #groups)
  return redis.call("HMGET", shard.prefix .. ":" .. name, unpack(groups, start, stop))
end

local function add_row(group, text, details, failures, paused)
  local last_ms, topic = string.match(details or "", "^(%d+) ([^\n]*)")
  kinds[text] = kinds[text] or normalize_error(text)
  rows[#rows + 1] = group .. "\254" .. (topic or "") .. "\254" .. text .. "\254" .. kinds[text]
    .. "\254" .. get_error_origin(text, details or "") .. "\254" .. (string.match(paused or "", "^halted (%d+)") or "")
    .. "\254" .. (string.match(failures or "", " (%d+)$") or "") .. "\254" .. (last_ms or "")
end

repeat
  local count = format_int(math.max(limit - #names, math.min(limit, CHUNK_SIZE)))
  local page, groups, unhandled = redis.call("HSCAN", shard.prefix .. ":errors", cursor, "COUNT", count), {}, nil
  cursor = page[1]
  for index = 1, #page[2] / 2 do groups[index] = page[2][index * 2 - 1] end
  for index, group in ipairs(groups) do
    local offset = (index - 1) % CHUNK_SIZE + 1
    if offset == 1 then unhandled = read_fields("unhandled", groups, index) end
    if unhandled[offset] then
      skipped = skipped + 1
    else
      names[#names + 1], texts[#texts + 1] = group, page[2][index * 2]
    end
  end
until cursor == "0" or skipped == 0 or skipped >= MAX_SKIPPED or #names >= limit
for start = 1, #names, CHUNK_SIZE do
  local details, failures, paused =
    read_fields("details", names, start), read_fields("failures", names, start), read_fields("paused", names, start)
  for index = start, math.min(start + CHUNK_SIZE - 1, #names) do
    local offset = index - start + 1
    add_row(names[index], texts[index], details[offset], failures[offset], paused[offset])
  end
end
return { math.max(0, shard.size.errors - shard.size.unhandled), cursor, shard.now_ms, table.concat(rows, "\253") }

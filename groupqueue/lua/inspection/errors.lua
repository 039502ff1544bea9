-- errors: count failing groups by topic and error kind, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string   scan cursor; starts and ends at "0"
-- ARGV[2] limit   integer  approximate groups to scan, 1..10000; small hashes are read in full
-- Reply {total groups with an error, cursor, groups on this page, {kind, …}, groups of other kinds}
--   kind  {name, value, …} with topic ("" if unknown), error, retried and halted (group counts), first_ms and
--         last_ms (0 if unknown) and group (an example). Only the 200 most common kinds are returned.
-- Invariants: read-only.
--@include open_shard
--@include normalize_error
--@include flatten
local CHUNK_SIZE, MAX_KINDS = 500, 200

local cursor, limit = ARGV[1], ARGV[2]
local shard = open_shard(KEYS[1], { "errors", "details", "unhandled", "failures", "paused" })
local page = redis.call("HSCAN", shard.prefix .. ":errors", cursor, "COUNT", limit)
local names, texts, kinds_by_key, kinds = {}, {}, {}, {}

local function count_error(group, text, details, failures, paused)
  local last_ms, topic = string.match(details or "", "^(%d+) ([^\n]*)")
  local halted_ms = string.match(paused or "", "^halted (%d+)")
  topic, text = topic or "", normalize_error(text)
  local kind = kinds_by_key[topic .. "\n" .. text]
  if not kind then
    kind = { topic = topic, error = text, group = group, retried = 0, halted = 0, first_ms = math.huge, last_ms = 0 }
    kinds_by_key[topic .. "\n" .. text], kinds[#kinds + 1] = kind, kind
  end
  local state = halted_ms and "halted" or "retried"
  kind[state] = kind[state] + 1
  last_ms = tonumber(last_ms or halted_ms)
  local first_ms = tonumber(string.match(failures or "", " (%d+)$")) or last_ms
  kind.first_ms = math.min(kind.first_ms, first_ms or math.huge)
  kind.last_ms = math.max(kind.last_ms, last_ms or first_ms or 0)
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
    count_error(names[index], texts[index], details[offset] or unhandled[offset], failures[offset], paused[offset])
  end
end
table.sort(kinds, function(a, b) return a.retried + a.halted > b.retried + b.halted end)
local rows, others = {}, 0
for index, kind in ipairs(kinds) do
  if kind.first_ms == math.huge then kind.first_ms = 0 end
  if index <= MAX_KINDS then rows[index] = flatten(kind) else others = others + kind.retried + kind.halted end
end
return { shard.size.errors, page[1], #names, rows, others }

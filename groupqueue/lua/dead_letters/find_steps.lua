-- find_steps: search a page of dead letters for those of some groups, or for those set aside behind a failure.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] from    string           first entry id, or - or +
-- ARGV[2] order   oldest | newest  sort order
-- ARGV[3] limit   integer          how many dead letters to search, 1..500
-- ARGV[4] count   integer          number of groups, 0..500; 0 matches the reason "group" instead
-- then per group: group
-- Reply {dead letters searched, the last one's entry id or "", 1 if there may be more, else 0,
--        {{entry id, {field, value, …}}, …}}
-- Invariants: read-only. A call stops after reading about MAX_BYTES.
--@include open_shard
--@include read_dead_letters
local MAX_BYTES = 524288
local CHUNK_SIZE = 16

local from = ARGV[1]
local order = ARGV[2]
local limit = tonumber(ARGV[3])
local count = tonumber(ARGV[4])
local shard = open_shard(KEYS[1], { "dead" })
local groups = {}
for number = 1, count do groups[ARGV[number + 4]] = true end

local function matches(fields)
  if count == 0 then return fields.reason == "group" end
  return groups[fields.group or ""]
end

local newest_first = order == "newest"
local to = newest_first and "-" or "+"
local rows = {}
local searched = 0
local bytes = 0
local last_id = ""
while from and searched < limit and bytes < MAX_BYTES do
  local entries, chunk_bytes
  entries, chunk_bytes, from = read_dead_letters(shard, from, to, math.min(CHUNK_SIZE, limit - searched), newest_first)
  for _, entry in ipairs(entries) do
    if matches(entry.fields) then table.insert(rows, entry) end
    last_id = entry.id
  end
  searched = searched + #entries
  bytes = bytes + chunk_bytes
end
return { searched, last_id, from and 1 or 0, rows }

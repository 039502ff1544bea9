-- errors: count the groups whose heads have failed by topic and kind of error, page by page.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] cursor  string   "0" at first, then what the last reply said, until "0"
-- ARGV[2] limit   integer  1..10000; about how many groups to look at; a small hash is read as a whole
-- Reply {groups with an error in all, cursor, groups on this page, {kind, …}, groups of other kinds}
--   kind  {name, value, …} of topic ("" if unknown), error, retried, halted (how many groups), first_ms,
--         last_ms (when it was seen, or 0), group (one of them); the 200 kinds with the most groups
-- Invariants: nothing is written.
--@include open_shard
--@include normalize_error
--@include flatten
local AT_ONCE, MAX_KINDS = 500, 200
local shard = open_shard(KEYS[1], { "errors", "details", "unhandled", "failures", "paused" })
local page = redis.call("HSCAN", shard.prefix .. ":errors", ARGV[1], "COUNT", ARGV[2])
local names, texts, known, kinds = {}, {}, {}, {}

local function note(group, text, details, failures, paused)
  local last_ms, topic = string.match(details or "", "^(%d+) ([^\n]*)")
  local halted_ms = string.match(paused or "", "^halted (%d+)")
  topic, text = topic or "", normalize_error(text)
  local kind = known[topic .. "\n" .. text]
  if not kind then
    kind = { topic = topic, error = text, group = group, retried = 0, halted = 0, first_ms = math.huge, last_ms = 0 }
    known[topic .. "\n" .. text], kinds[#kinds + 1] = kind, kind
  end
  local state = halted_ms and "halted" or "retried"
  kind[state] = kind[state] + 1
  last_ms = tonumber(last_ms or halted_ms)
  local first_ms = tonumber(string.match(failures or "", " (%d+)$")) or last_ms
  kind.first_ms = math.min(kind.first_ms, first_ms or math.huge)
  kind.last_ms = math.max(kind.last_ms, last_ms or first_ms or 0)
end

for index = 1, #page[2], 2 do names[#names + 1], texts[#texts + 1] = page[2][index], page[2][index + 1] end
for from = 1, #names, AT_ONCE do
  local upto = math.min(from + AT_ONCE - 1, #names)
  local function fields(name)
    if shard.size[name] == 0 then return {} end
    return redis.call("HMGET", shard.prefix .. ":" .. name, unpack(names, from, upto))
  end
  local details, unhandled, failures, paused = fields("details"), fields("unhandled"), fields("failures"), fields("paused")
  for index = from, upto do
    local at = index - from + 1
    note(names[index], texts[index], details[at] or unhandled[at], failures[at], paused[at])
  end
end
table.sort(kinds, function(a, b) return a.retried + a.halted > b.retried + b.halted end)
local rows, others = {}, 0
for index, kind in ipairs(kinds) do
  if kind.first_ms == math.huge then kind.first_ms = 0 end
  if index <= MAX_KINDS then rows[index] = flatten(kind) else others = others + kind.retried + kind.halted end
end
return { shard.size.errors, page[1], #names, rows, others }

-- letters: read dead letters, newest or oldest first.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] from        string           first entry id, or - or +
-- ARGV[2] to          string           last entry id, or + or -
-- ARGV[3] limit       integer          1..500
-- ARGV[4] order       oldest | newest  sort order
-- ARGV[5] tracebacks  0 | 1            whether to return the tracebacks
-- Reply {total dead letters, {{entry id, {field, value, …}}, …}, 1 if the range may have more entries, else 0}
--   An entry whose traceback has a frame also gets the field `origin`; see get_error_origin.
--   "moved" is appended if the queue has ever been resharded. Migrated dead letters are older than their
--   entry ids; their `died` field has the original time.
-- Invariants: read-only. A call stops after reading about MAX_BYTES, but returns at least one entry if there is one.
--@include open_shard
--@include format_int
--@include get_error_origin
local MAX_BYTES = 524288
local MAX_CHUNK_SIZE = 50

local from = ARGV[1]
local to = ARGV[2]
local limit = tonumber(ARGV[3])
local order = ARGV[4]
local tracebacks = ARGV[5]
local shard = open_shard(KEYS[1], { "dead" })
local dead = shard.prefix .. ":dead"

local function was_resharded()
  if not KEYS[3] then return false end -- The caller doesn't route by shard; see check_route.
  local layout = redis.call("GET", shard.prefix .. ":layout")
  if not layout then return false end
  -- The layout starts with "<version> <shards>", as in "1 4". Resharding increases the version.
  local is_first_version = string.find(layout, "^1 %d+$")
  return not is_first_version
end

-- Add the origin to an entry's {field, value, …}, and blank its traceback if unwanted. Return the entry's size.
local function prepare_entry(fields)
  local bytes = 0
  local error_text = ""
  local traceback
  for index = 2, #fields, 2 do
    local name = fields[index - 1]
    bytes = bytes + #fields[index]
    if name == "error" then
      error_text = fields[index]
    elseif name == "traceback" then
      traceback = fields[index]
      if tracebacks == "0" then fields[index] = "" end
    end
  end
  local origin = traceback and get_error_origin(error_text, traceback) or ""
  if origin ~= "" then
    fields[#fields + 1] = "origin"
    fields[#fields + 1] = origin
  end
  return bytes
end

local command = order == "newest" and "XREVRANGE" or "XRANGE"
local entries = {}
local bytes_left = MAX_BYTES
local largest_bytes = 1
local chunk_size = 1 -- Messages can be large, so find out their size first.
local has_more
repeat
  local chunk = redis.call(command, dead, from, to, "COUNT", format_int(chunk_size))
  local last_id
  for _, entry in ipairs(chunk) do
    local id, fields = unpack(entry)
    local bytes = prepare_entry(fields)
    entries[#entries + 1] = entry
    bytes_left = bytes_left - bytes
    if bytes > largest_bytes then largest_bytes = bytes end
    last_id = id
  end
  has_more = #chunk == chunk_size and last_id ~= to
  if has_more then from = "(" .. last_id end -- "(" excludes that entry.
  chunk_size = math.min(MAX_CHUNK_SIZE, limit - #entries, math.floor(bytes_left / largest_bytes))
until not has_more or chunk_size < 1
local reply = { shard.size.dead, entries, has_more and 1 or 0 }
if was_resharded() then table.insert(reply, "moved") end
return reply

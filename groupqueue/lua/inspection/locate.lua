-- locate: look for a message by its id, or the beginning of it, page by page.
-- FLAGS no-writes
-- KEYS[1] prefix    routing key of the shard
-- ARGV[1] source    moment (what is scheduled; dead letters, and groups that became due, since it was published) |
--                   attempts (heads that were delivered) | prio (all messages of all groups)
-- ARGV[2] cursor    string   "0" at first, then what the last reply said, until "0"
-- ARGV[3] limit     integer  about how many messages to look at; a small hash is read as a whole
-- ARGV[4] id        string   1..32 hex digits
-- ARGV[5] since_ms  integer  messages with such an id were published then or later
-- Reply {cursor, groups looked at, {{kind, group, id, entry of a dead letter or ""}, …}}
--   kind   scheduled | dead | waiting <how many messages are before it>
--   group  perhaps a started message of a wide group, see get_parent_group in common/_concurrency.lua
-- Invariants: nothing is written; reading ends after 4 MB. In a list, ids are expected to grow, so a message that was
-- put behind later ones is not found.
--@include open_shard
--@include format_int
--@include try_read
--@include parse_scheduled_group
local MAX_BYTES, AT_ONCE, NEAR, EARLIER_MS = 4194304, 100, "100", 20 -- the publisher has a clock of its own
local shard = open_shard(KEYS[1], { "prio", "attempts", "dead", "scheduled", "scheduled:data", "scheduled:held",
  "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, source, cursor, left, id = shard.prefix, ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
local since = format_int(math.max(0, tonumber(ARGV[5]) - EARLIER_MS))
local found, groups, bytes = {}, 0, 0

local function is_it(element) return string.sub(element, 1, #id) == id end

-- Looks for it in a group; but for the head, that is the first message whose id is not below it.
local function look_in(group, is_for_head)
  local list, low = prefix .. ":q:" .. group, 0
  local function id_at(index)
    local element = try_read("LINDEX", list, format_int(index)) or ""
    left, bytes = left - 1, bytes + #element
    return string.sub(element, 1, 32)
  end
  groups = groups + 1
  local here = id_at(0)
  if not is_for_head and here < id and id_at(-1) >= id then
    local high = redis.call("LLEN", list) - 1
    while low < high do
      local middle = math.floor((low + high) / 2)
      if id_at(middle) < id then low = middle + 1 else high = middle end
    end
    here = id_at(low)
  end
  if is_it(here) then found[#found + 1] = { "waiting " .. format_int(low), group, here, "" } end
end

local function look_at_scheduled()
  local is_whole, key = #id == 32, prefix .. ":scheduled"
  local members = not is_whole and redis.call("ZSCAN", key, "0", "MATCH", id .. "*", "COUNT", format_int(left))[2]
    or redis.call("ZSCORE", key, id) and { id } or {}
  for index = 1, #members, 2 do
    local data = redis.call("HGET", prefix .. ":scheduled:data", members[index])
    local group = data and parse_scheduled_group(data)
      or redis.call("HGET", prefix .. ":scheduled:held", members[index]) or ""
    found[#found + 1] = { "scheduled", group, members[index], "" }
  end
end

-- Returns where to go on.
local function look_at_dead_letters(from)
  while left > 0 and bytes < MAX_BYTES do
    local letters = redis.call("XRANGE", prefix .. ":dead", from, "+", "COUNT", format_int(AT_ONCE))
    for _, letter in ipairs(letters) do
      local fields = {}
      for index = 1, #letter[2], 2 do fields[letter[2][index]] = letter[2][index + 1] end
      local element = fields.element or ""
      if is_it(element) then found[#found + 1] = { "dead", fields.group or "", string.sub(element, 1, 32), letter[1] } end
      from, left, bytes = "(" .. letter[1], left - 1, bytes + #element + #(fields.traceback or "")
    end
    if #letters < AT_ONCE then return "0" end
  end
  return from
end

if source == "moment" then
  if cursor == "0" then
    look_at_scheduled()
    for tier = 0, 4 do
      local ready = prefix .. ":ready:" .. format_int(tier)
      for _, group in ipairs(redis.call("ZRANGE", ready, since, "+inf", "BYSCORE", "LIMIT", "0", NEAR)) do
        look_in(group, true)
      end
    end
    cursor = since
  end
  cursor = look_at_dead_letters(cursor)
else
  repeat
    local page = redis.call("HSCAN", prefix .. ":" .. source, cursor, "COUNT", format_int(AT_ONCE))
    cursor = page[1]
    for index = 1, #page[2], 2 do look_in(page[2][index], source == "attempts") end
  until cursor == "0" or left <= 0 or bytes >= MAX_BYTES
end
return { cursor, groups, found }

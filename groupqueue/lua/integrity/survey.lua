-- survey: scan a shard for faulty keys and for names that `check_integrity` should check, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] source  string   own (keys with fixed names) | keys (all keys) | dead | the name of a hash or
--                          sorted set of groups, messages or workers
-- ARGV[2] cursor  string   scan cursor; starts and ends at "0"
-- ARGV[3] limit   integer  approximate page size, 1..500; small hashes are read in full
-- Reply {name, value, …} with:
--   cursor    the next cursor
--   faults    {{key, fault code, detail}, …}
--   names     groups (from a hash or sorted set, only empty ones), message ids, worker ids, dead-letter entry
--             ids or members of `places:<group>`
--   messages  for a ready set, the number of messages in this page's groups
--   backlog   the stored count for that tier, or ""
--   wide      the groups whose `places:<group>` key is on this page
-- Invariants: read-only. Anything that exists throughout the scan is read at least once. `own` and `keys`
-- tolerate keys of any type.
--@include open_shard
--@include classify_key
--@include flatten
--@include find_invalid_counters
--@include find_invalid_value
--@include read
--@include try_read
-- Sources whose members are always returned: they are not groups, or need checking even if they have
-- messages.
local UNFILTERED_SOURCES = { scheduled = true, workers = true, places = true }

local source, cursor, limit = ARGV[1], ARGV[2], ARGV[3]
local shard = open_shard(KEYS[1], {})
local prefix = shard.prefix
local faults, names, concurrent_groups, messages = {}, {}, {}, 0

local function collect_group(group)
  if group == "" then return nil end -- The empty field holds the queue's flags.
  local depth = try_read("LLEN", prefix .. ":q:" .. group)
  messages = messages + (depth or 0)
  if depth == 0 then table.insert(names, group) end
end

local function check_key(name)
  local key = prefix .. ":" .. name
  local actual = redis.call("TYPE", key).ok
  if actual == "none" then return nil end
  local expected, expires, family, suffix = classify_key(name)
  if not expected then
    table.insert(faults, { name, "unknown-key", actual })
    return nil
  end
  if actual ~= expected then
    table.insert(faults, { name, "wrong-type", actual })
    return nil
  end
  if expires and redis.call("PTTL", key) == -1 then table.insert(faults, { name, "no-expiry", "" }) end
  local value = find_invalid_value(shard, name, family)
  if value then table.insert(faults, { name, "bad-value", value }) end
  if family == "stats" then
    for _, counter in ipairs(find_invalid_counters(key)) do
      table.insert(faults, { name, "bad-counter", table.concat(counter, " ") })
    end
  elseif family == "q" or (family == "lock" and redis.call("EXISTS", prefix .. ":q:" .. suffix) == 0) then
    table.insert(names, suffix)
  elseif family == "places" then
    table.insert(concurrent_groups, suffix)
  end
end

-- Read a page of a hash or sorted set and return the next cursor.
local function scan_members()
  local key = prefix .. ":" .. source
  local page = classify_key(source) == "zset" and read("ZSCAN", key, cursor, "COUNT", limit)
    or read("HSCAN", key, cursor, "COUNT", limit)
  for index = 1, #page[2], 2 do
    if UNFILTERED_SOURCES[string.match(source, "^%a+")] then
      table.insert(names, page[2][index])
    else
      collect_group(page[2][index])
    end
  end
  return page[1]
end

local next_cursor, backlog = "0", ""
if source == "own" then
  for name in pairs(KEY_TYPES) do check_key(name) end
elseif source == "keys" then
  local pattern = string.gsub(prefix, "[%*%?%[%]\\]", "\\%0") .. ":*"
  local page = redis.call("SCAN", cursor, "MATCH", pattern, "COUNT", limit)
  next_cursor = page[1]
  for _, key in ipairs(page[2]) do check_key(string.sub(key, #prefix + 2)) end
elseif source == "dead" then
  local entries = read("XRANGE", prefix .. ":dead", cursor == "0" and "-" or cursor, "+", "COUNT", limit)
  for index, dead_letter in ipairs(entries) do names[index] = dead_letter[1] end
  if #entries == tonumber(limit) then next_cursor = "(" .. names[#names] end
else
  next_cursor = scan_members()
  local tier = string.match(source, "^ready:(%d)$")
  backlog = tier and redis.call("HGET", prefix .. ":backlog", tier) or ""
end
return flatten({ cursor = next_cursor, faults = faults, names = names, messages = messages, backlog = backlog,
  wide = concurrent_groups })

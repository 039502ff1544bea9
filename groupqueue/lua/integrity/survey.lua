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
--@include each_pair
-- Sources whose members are always returned: they are not groups, or need checking even if they have
-- messages.
local UNFILTERED_SOURCES = { scheduled = true, workers = true, places = true }

local source = ARGV[1]
local cursor = ARGV[2]
local limit = ARGV[3]
local shard = open_shard(KEYS[1], {})
local prefix = shard.prefix
local reply = { cursor = "0", faults = {}, names = {}, messages = 0, backlog = "", wide = {} }

local function add_fault(name, code, detail)
  table.insert(reply.faults, { name, code, detail })
end

-- Check the expiry and the value of a key that has the expected type.
local function check_contents(key, name, expected)
  if expected.must_expire and redis.call("PTTL", key) == PTTL_NEVER_EXPIRES then add_fault(name, "no-expiry", "") end
  local invalid_value = find_invalid_value(shard, name, expected.family)
  if invalid_value then add_fault(name, "bad-value", invalid_value) end
  if expected.family == "stats" then
    for _, counter in ipairs(find_invalid_counters(key)) do
      add_fault(name, "bad-counter", counter.name .. " " .. counter.value)
    end
  end
end

-- If the key "<family>:<group>" shows that a group needs checking, add the group to the reply.
local function collect_group_of_key(family, group)
  if family == "q" then
    table.insert(reply.names, group)
  elseif family == "lock" then
    -- A group with messages is collected for its list instead.
    if redis.call("EXISTS", prefix .. ":q:" .. group) == 0 then table.insert(reply.names, group) end
  elseif family == "places" then
    table.insert(reply.wide, group)
  end
end

local function check_key(key)
  local actual_type = redis.call("TYPE", key).ok
  if actual_type == "none" then return end
  local name = string.sub(key, #prefix + 2)
  -- For `lock:<group>`, for example, `expected` has the type "string" and the family "lock". The suffix is the group.
  local expected, suffix = classify_key(name)
  if not expected then
    add_fault(name, "unknown-key", actual_type)
  elseif actual_type ~= expected.type then
    add_fault(name, "wrong-type", actual_type)
  else
    check_contents(key, name, expected)
    collect_group_of_key(expected.family, suffix)
  end
end

-- Check a page of the shard's keys. Return the next cursor.
local function scan_keys()
  local escaped_prefix = string.gsub(prefix, "[%*%?%[%]\\]", "\\%0") -- These characters are special in MATCH.
  local next_cursor, keys = unpack(redis.call("SCAN", cursor, "MATCH", escaped_prefix .. ":*", "COUNT", limit))
  for index = 1, #keys do check_key(keys[index]) end
  return next_cursor
end

-- Collect a page of the dead letters' entry ids. Return the next cursor.
local function scan_dead_letters()
  local start = cursor == "0" and "-" or cursor
  local entries = read("XRANGE", prefix .. ":dead", start, "+", "COUNT", limit)
  local entry_id
  for _, entry in ipairs(entries) do
    entry_id = entry[1]
    table.insert(reply.names, entry_id)
  end
  if #entries < tonumber(limit) then return "0" end
  return "(" .. entry_id
end

-- Count a group's messages, and collect the group if it has none. scan_keys finds the other groups by their lists.
local function collect_if_empty(group)
  if group == "" then return end -- The empty field holds the queue's flags or rate.
  local depth = try_read("LLEN", prefix .. ":q:" .. group)
  if not depth then return end -- scan_keys reports the wrong type.
  reply.messages = reply.messages + depth
  if depth == 0 then table.insert(reply.names, group) end
end

-- Collect names from a page of the hash or sorted set that `source` names. Return the next cursor.
local function scan_members()
  local key = prefix .. ":" .. source
  local expected = classify_key(source)
  local page
  if expected and expected.type == "zset" then
    page = read("ZSCAN", key, cursor, "COUNT", limit)
  else
    page = read("HSCAN", key, cursor, "COUNT", limit)
  end
  local next_cursor, entries = unpack(page)
  local first_word = string.match(source, "^%a+") -- "scheduled:data" counts as "scheduled".
  for member in each_pair(entries) do
    if UNFILTERED_SOURCES[first_word] then
      table.insert(reply.names, member)
    else
      collect_if_empty(member)
    end
  end
  return next_cursor
end

if source == "own" then
  for name in pairs(KEY_TYPES) do check_key(prefix .. ":" .. name) end -- The section classify_key defines KEY_TYPES.
elseif source == "keys" then
  reply.cursor = scan_keys()
elseif source == "dead" then
  reply.cursor = scan_dead_letters()
else
  reply.cursor = scan_members()
  local tier = string.match(source, "^ready:(%d)$")
  if tier then reply.backlog = redis.call("HGET", prefix .. ":backlog", tier) or "" end
end
return flatten(reply)

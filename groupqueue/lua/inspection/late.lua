-- late: describe the groups that are most likely to be late.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] age_ms  integer  minimum age of a group's head, unless the group is first in its tier
-- Reply {now_ms, {{group, the tail's header, recorded depth, head}, …}, {failing message, …}}
--   group           {name, value, …}, see describe_group in inspection/_rows.lua
--   recorded depth  the group's score in `deep`, or 0
--   head            the first element, or "" if it is large
--   failing message {group, label, depth, first failure in ms, how long it has been failing in ms}
-- Invariants: read-only. To bound the cost, a call scans about 20,000 errors and stops after 16 MB of messages. It
-- examines about 100 groups of each kind: timed out, quarantined, largest, leased, and paused, and about 1,000 that
-- have failed.
--@include open_shard
--@include try_read
--@include describe_group
--@include flatten
--@include format_score
--@include get_parent_group
--@include get_snooze_member
--@include get_tier
local MAX_FAILED_GROUPS = 1000
--@include is_waiting_for_slot
local MAX_GROUPS, MAX_ERROR_PAGES, MAX_HEAD_BYTES, MAX_READ_BYTES = 100, 20, 16384, 16777216

local age_ms = tonumber(ARGV[1])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, rows, seen, bytes = shard.prefix, {}, {}, 0

local function examine(group, is_first)
  if not group or seen[group] or (bytes > MAX_READ_BYTES and not is_first) then return end
  local head = try_read("LINDEX", prefix .. ":q:" .. group, "0") or ""
  local published_ms = tonumber(string.sub(head, PUBLISHED_START, PUBLISHED_END)) or shard.now_ms
  seen[group], bytes = true, bytes + #head
  if head == "" or (shard.now_ms - published_ms < age_ms and not is_first) then return end
  local tail = redis.call("LINDEX", prefix .. ":q:" .. group, "-1")
  bytes = bytes + #tail
  rows[#rows + 1] = { flatten(describe_group(shard, group)), string.sub(tail, 1, HEADER_LENGTH),
    tonumber(try_read("ZSCORE", prefix .. ":deep", group) or "0"), #head <= MAX_HEAD_BYTES and head or "" }
end

local function read_first(name, ...)
  local key = prefix .. ":" .. name
  return try_read("ZCARD", key) and redis.call("ZRANGE", key, ...) or {}
end

local function is_snoozing(group)
  if redis.call("EXISTS", prefix .. ":snoozed") == 0 or bytes > MAX_READ_BYTES then return false end
  local head = try_read("LINDEX", prefix .. ":q:" .. group, "0") or ""
  bytes = bytes + #head
  return try_read("ZSCORE", prefix .. ":snoozed", get_snooze_member(shard, group, head))
end

local function is_backing_off(group)
  if redis.call("EXISTS", prefix .. ":lock:" .. group) == 1 then return false end
  local due = redis.call("ZSCORE", prefix .. ":ready:" .. get_tier(shard, group), group)
  return due and tonumber(due) > shard.now
end

-- Return nil unless the group's head first failed at least age_ms ago, and is still being retried.
local function describe_failing(group, failures)
  local first_ms = tonumber(string.match(failures, " (%d+)$") or "")
  if not first_ms or shard.now_ms - first_ms < age_ms then return nil end
  local name = get_parent_group(group) or group
  local pauses = redis.call("HMGET", prefix .. ":paused", group, name)
  if pauses[1] or pauses[2] then return nil end
  if redis.call("HEXISTS", prefix .. ":unhandled", group) == 1 or is_snoozing(group) then return nil end
  local last_ms, label = string.match(try_read("HGET", prefix .. ":details", group) or "", "^(%d+) ([^\n]*)")
  -- A retry that is due or running may succeed, so its time doesn't count.
  local until_ms = tonumber(last_ms or "") or first_ms
  if is_backing_off(group) then until_ms = shard.now_ms end
  return { name, label or "", try_read("LLEN", prefix .. ":q:" .. group) or 0, first_ms, until_ms - first_ms }
end

for tier = 0, 4 do
  -- Groups at the front have the score 0 and are claimed in order of name, so the last one waits longest.
  examine(read_first("ready:" .. tier, "0", "-inf", "BYSCORE", "REV", "LIMIT", "0", "1")[1], true)
  local due = read_first("ready:" .. tier, "(0", format_score(shard.now), "BYSCORE", "LIMIT", "0", MAX_GROUPS)
  for _, group in ipairs(due) do
    if not is_waiting_for_slot(shard, group) then
      examine(group, true)
      break
    end
  end
end
local cursor, timeouts = "0", 0
for _ = 1, MAX_ERROR_PAGES do
  local page = redis.call("HSCAN", prefix .. ":errors", cursor, "COUNT", "1000")
  for index = 2, #page[2], 2 do
    if string.sub(page[2][index], 1, 16) == "HandlerTimeout: " and timeouts < MAX_GROUPS then
      timeouts = timeouts + 1
      examine(page[2][index - 1])
    end
  end
  cursor = page[1]
  if cursor == "0" then break end
end
for _, member in ipairs(read_first("quarantine", 0, MAX_GROUPS - 1)) do examine(string.sub(member, ID_LENGTH + 1)) end
for _, group in ipairs(read_first("deep", 0, MAX_GROUPS - 1, "REV")) do examine(group) end
for _, name in ipairs({ "holders", "paused" }) do
  local page = redis.call("HSCAN", prefix .. ":" .. name, "0", "COUNT", MAX_GROUPS)[2]
  for index = 1, #page, 2 do
    examine(page[index])
    examine(get_parent_group(page[index]))
  end
end
local failing = {}
local failed = redis.call("HSCAN", prefix .. ":failures", "0", "COUNT", MAX_FAILED_GROUPS)[2]
for index = 1, #failed, 2 do
  failing[#failing + 1] = describe_failing(failed[index], failed[index + 1])
end
return { shard.now_ms, rows, failing }

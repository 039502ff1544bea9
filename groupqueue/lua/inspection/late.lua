-- late: describe the groups that are most likely to be late.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] age_ms  integer  minimum age of a group's head, unless the group is first in its tier
-- ARGV[2] part    string   first (everything, but only the first page of each scan) | errors | failures (continue
--                          that scan, and defer its groups) | groups (describe deferred groups)
-- ARGV[3] cursor  string   where the scan of `errors` or `failures` continues
-- then per group: group
-- Reply {now_ms, {{group, the tail's header, recorded depth, head, arrivals}, …}, {failing message, …}, {tier, …},
--   expiries, deferred, cursor of `errors`, cursor of `failures`}
--   group           {name, value, …}, see describe_group in inspection/_rows.lua
--   recorded depth  the group's score in `deep`, or 0
--   head            the first element, or "" if it is large
--   arrivals        how many of its messages were published in the second half of the head's age
--   failing message {group, label, depth, first failure in ms, how long it has been failing in ms, 1 if it has failed only
--                   once or else 0}
--   tier            {tier, half of its longest wait in ms, how many groups have arrived in that time}
--   expiries        {member, score, …}, see worker/_streaks.lua
--   deferred        the names of old groups that this call didn't describe
-- Invariants: read-only. To bound the cost, a call stops after 16 MB of messages, and examines about 100 groups of each
-- kind: timed out, quarantined, largest, leased, paused, failed, and in each tier rate-limited.
--
-- `deep` has the last recorded depth of each large group. A label is a message's topic, followed by its task's name if
-- it is a task.
--@include open_shard
--@include try_read
--@include describe_group
--@include flatten
--@include format_score
--@include get_parent_group
--@include get_snooze_member
--@include get_tier
--@include get_next_allowed_us
--@include is_waiting_for_slot
--@include each_pair
--@include count_group_arrivals
--@include count_tier_arrivals
--@include read_inherited_streak
--@include read_waiting_retry
local MAX_GROUPS = 100
local MAX_ROWS_IN_FIRST_PART = 10
local FIRST_ERRORS_PAGE_SIZE = "300"
local FIRST_FAILURES_PAGE_SIZE = "50"
local ERRORS_PAGE_SIZE = "1400"
local FAILURES_PAGE_SIZE = "160"
local FIRST_GROUP_OFFSET = 4
local MAX_HEAD_BYTES = 16384
local MAX_READ_BYTES = 16777216
local TIMEOUT_PREFIX = "HandlerTimeout: "

local age_ms = tonumber(ARGV[1])
local part = ARGV[2]
local cursor = ARGV[3]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
local rows = {}
local max_rows = part == "first" and MAX_ROWS_IN_FIRST_PART or 0 -- For report_if_old.
local deferred = {}
local failing = {}
local tiers = {}
local is_examined = {}
local bytes_read = 0

-- Return a group's first message, or "".
local function read_head(group)
  local head = try_read("LINDEX", prefix .. ":q:" .. group, "0") or ""
  bytes_read = bytes_read + #head
  return head
end

local function get_age_ms(element)
  local published_ms = tonumber(string.sub(element, PUBLISHED_START, PUBLISHED_END)) or shard.now_ms
  return shard.now_ms - published_ms
end

local function add_row(group, head)
  local tail = redis.call("LINDEX", prefix .. ":q:" .. group, "-1")
  bytes_read = bytes_read + #tail
  local summary = flatten(describe_group(shard, group))
  local recorded_depth = tonumber(try_read("ZSCORE", prefix .. ":deep", group) or "0")
  local arrivals = count_group_arrivals(shard, group, shard.now_ms - get_age_ms(head) / 2)
  if #head > MAX_HEAD_BYTES then head = "" end
  table.insert(rows, { summary, string.sub(tail, 1, HEADER_LENGTH), recorded_depth, head, arrivals })
end

-- Report a group regardless of its head's age and of the byte limit.
local function report(group)
  if is_examined[group] then return end
  is_examined[group] = true
  local head = read_head(group)
  if head ~= "" then add_row(group, head) end
end

-- Report a group if its head was published at least age_ms ago, or defer it if the reply has enough rows.
local function report_if_old(group)
  if is_examined[group] or bytes_read > MAX_READ_BYTES then return end
  is_examined[group] = true
  local head = read_head(group)
  if head == "" or get_age_ms(head) < age_ms then return end
  if #rows < max_rows then
    add_row(group, head)
  else
    table.insert(deferred, group)
  end
end

-- Halted groups are a problem of their own, and mustn't displace the groups that may be late.
local function is_halted(pause_record)
  return pause_record and string.sub(pause_record, 1, 6) == "halted"
end

-- Run ZRANGE on one of the shard's keys. A key of the wrong type counts as empty.
local function read_range(name, ...)
  local key = prefix .. ":" .. name
  if not try_read("ZCARD", key) then return {} end
  return redis.call("ZRANGE", key, ...)
end

local function report_tier(tier, longest_waiting)
  local wait_ms = shard.now_ms - tonumber(redis.call("ZSCORE", prefix .. ":ready:" .. tier, longest_waiting))
  if wait_ms < age_ms then return end
  local period_ms = math.floor(wait_ms / 2) + 1
  table.insert(tiers, { tier, period_ms, count_tier_arrivals(shard, tier, shard.now_ms - period_ms) })
end

local function report_longest_waiting(tier)
  -- Groups at the front have the score 0 and are claimed in order of name, so the last one waits longest.
  local last_in_front = read_range("ready:" .. tier, "0", "-inf", "BYSCORE", "REV", "LIMIT", "0", "1")[1]
  if last_in_front then report(last_in_front) end
  -- Of the other due groups, report the first that only lacks a worker.
  local due = read_range("ready:" .. tier, "(0", format_score(shard.now), "BYSCORE", "LIMIT", "0", MAX_GROUPS)
  for _, group in ipairs(due) do
    if not is_waiting_for_slot(shard, group) then
      report(group)
      report_tier(tier, group)
      break
    end
  end
end

-- Report one of the retries that wait for a turn, if there are any; see worker/_slow_retries.lua.
local function report_waiting_retry()
  if (try_read("HLEN", prefix .. ":slow") or 0) == 0 then return end
  local groups = {}
  for tier = 0, 4 do groups[#groups + 1] = read_range("retries:" .. tier, "0", "0")[1] end
  -- Those entries may be stale, and the retries that lack a slot are in other lines.
  local _, records = unpack(redis.call("HSCAN", prefix .. ":slow", "0", "COUNT", MAX_GROUPS))
  for group in each_pair(records) do groups[#groups + 1] = group end
  for _, group in ipairs(groups) do
    if read_waiting_retry(shard, group, get_tier(shard, group)) then return report(group) end
  end
end

-- Examine the groups that timed out on a page of `errors`, and return the next cursor.
local function examine_timed_out_groups(page_size)
  local next_cursor, errors = unpack(redis.call("HSCAN", prefix .. ":errors", cursor, "COUNT", page_size))
  local timeouts = 0
  for index = 2, #errors, 2 do -- The page is {group, error, …}.
    if string.sub(errors[index], 1, #TIMEOUT_PREFIX) == TIMEOUT_PREFIX and timeouts < MAX_GROUPS then
      local group = errors[index - 1]
      timeouts = timeouts + 1
      if not is_halted(redis.call("HGET", prefix .. ":paused", group)) then report_if_old(group) end
    end
  end
  return next_cursor
end

-- A group that waits for its own rate limit is neither due nor leased, but is among the next to become due.
local function examine_rate_limited_groups(tier)
  local after_now = "(" .. format_score(shard.now)
  for _, group in ipairs(read_range("ready:" .. tier, after_now, "(+inf", "BYSCORE", "LIMIT", "0", MAX_GROUPS)) do
    if get_next_allowed_us(shard, group) ~= "" then report_if_old(group) end
  end
end

-- Examine the groups on the first page of a hash, and the parents of any subgroups among them.
local function examine_groups_in(hash)
  local _, entries = unpack(redis.call("HSCAN", prefix .. ":" .. hash, "0", "COUNT", MAX_GROUPS))
  for group, value in each_pair(entries) do
    if hash ~= "paused" or not is_halted(value) then report_if_old(group) end
    local parent = get_parent_group(group)
    if parent then report_if_old(parent) end
  end
end

-- Return whether the head's handler has snoozed it since its last failure. Assume not once the byte limit is reached.
local function is_snoozing(group)
  if redis.call("EXISTS", prefix .. ":snoozed") == 0 or bytes_read > MAX_READ_BYTES then return false end
  local member = get_snooze_member(shard, group, read_head(group))
  return try_read("ZSCORE", prefix .. ":snoozed", member) ~= false
end

local function is_backing_off(group)
  if redis.call("EXISTS", prefix .. ":lock:" .. group) == 1 then return false end
  local due = redis.call("ZSCORE", prefix .. ":ready:" .. get_tier(shard, group), group)
  return due and tonumber(due) > shard.now
end

local function find_inherited_streak(group)
  if redis.call("EXISTS", prefix .. ":streak:" .. group) == 0 or bytes_read > MAX_READ_BYTES then return nil end
  return read_inherited_streak(shard, group, read_head(group))
end

-- Return a "failing message" of the reply, given the entry of a group or subgroup in `failures`, or "". Return nil
-- unless its head has failed or has superseded a failed message, and is still being tried.
local function describe_failing(group, failures)
  local first_ms = tonumber(string.match(failures, " (%d+)$") or "") -- The entry is "<count> <time of the first>".
  local inherited = find_inherited_streak(group)
  if not first_ms and not inherited then return nil end
  local reported_name = get_parent_group(group) or group
  local own_pause, parent_pause = unpack(redis.call("HMGET", prefix .. ":paused", group, reported_name))
  if own_pause or parent_pause then return nil end
  if redis.call("HEXISTS", prefix .. ":unhandled", group) == 1 or is_snoozing(group) then return nil end

  local details = try_read("HGET", prefix .. ":details", group) or ""
  local last_ms, label = string.match(details, "^(%d+) ([^\n]*)")
  local depth = try_read("LLEN", prefix .. ":q:" .. group) or 0
  if inherited then
    first_ms = inherited.first_ms
    last_ms = last_ms or inherited.last_ms
    label = inherited.label
    depth = 1 -- The messages behind the head replace it instead of waiting for it.
  end
  -- A retry that is due or running may succeed, so the time since the last failure only counts during a backoff.
  local until_ms = tonumber(last_ms or first_ms)
  if is_backing_off(group) then until_ms = shard.now_ms end
  local has_failed_once = not inherited and string.match(failures, "^%d+") == "1"
  return { reported_name, label or "", depth, first_ms, until_ms - first_ms, has_failed_once and 1 or 0 }
end

-- Add a group's or subgroup's head to `failing`, if it is a failing message.
local function examine_failing(group, failures)
  local message = describe_failing(group, failures)
  if not message then return end
  table.insert(failing, message)
  local reported_name = unpack(message)
  if #failing <= MAX_GROUPS then report_if_old(reported_name) end
end

-- Examine the messages on a page of `failures`, and return the next cursor.
local function examine_failures(page_size)
  local next_cursor, entries = unpack(redis.call("HSCAN", prefix .. ":failures", cursor, "COUNT", page_size))
  for group, failures in each_pair(entries) do examine_failing(group, failures) end
  return next_cursor
end

-- A survivor has no failures of its own during its first call.
local function examine_survivors()
  local _, holders = unpack(redis.call("HSCAN", prefix .. ":holders", "0", "COUNT", MAX_GROUPS))
  for group in each_pair(holders) do
    if redis.call("HEXISTS", prefix .. ":failures", group) == 0 then examine_failing(group, "") end
  end
end

local expiries = {}
local errors_cursor = "0"
local failures_cursor = "0"
if part == "errors" then
  errors_cursor = examine_timed_out_groups(ERRORS_PAGE_SIZE)
elseif part == "failures" then
  failures_cursor = examine_failures(FAILURES_PAGE_SIZE)
elseif part == "groups" then
  for index = FIRST_GROUP_OFFSET, #ARGV do report(ARGV[index]) end
else
  for tier = 0, 4 do report_longest_waiting(tier) end
  if shard.size.errors > 0 then report_waiting_retry() end
  errors_cursor = examine_timed_out_groups(FIRST_ERRORS_PAGE_SIZE)
  for _, id_and_group in ipairs(read_range("quarantine", 0, MAX_GROUPS - 1)) do
    report_if_old(string.sub(id_and_group, ID_LENGTH + 1))
  end
  local largest_groups = read_range("deep", 0, MAX_GROUPS - 1, "REV")
  for _, group in ipairs(largest_groups) do report_if_old(group) end
  examine_groups_in("holders")
  examine_groups_in("paused")
  failures_cursor = examine_failures(FIRST_FAILURES_PAGE_SIZE)
  examine_survivors()
  for tier = 0, 4 do examine_rate_limited_groups(tier) end
  expiries = read_range("expiries", "0", "-1", "WITHSCORES")
end
return { shard.now_ms, rows, failing, tiers, expiries, deferred, errors_cursor, failures_cursor }

-- Track how long handlers have been snoozing messages.
-- `snoozed` maps a head to the time of its first snooze. To keep other settlements fast, they leave the entry
-- behind: readers compare it to the group's state, and stale entries are pruned in passing. The key is
-- informational, so a wrong type is left for the audit to report.

--@define get_snooze_member
-- Return "<id><group>", followed by byte 254 and the failure count if there is one. A failure therefore makes an
-- entry stale. `head` starts with the id.
--@include try_read
local function get_snooze_member(shard, group, head)
  local member = string.sub(head, 1, ID_LENGTH) .. group
  local failures = string.match(try_read("HGET", shard.prefix .. ":failures", group) or "", "^%d+")
  if failures then return member .. "\254" .. failures end
  return member
end

--@define read_snoozes
-- Check up to `count` entries from the rank `start` onwards. Return two lists: the current snoozes, oldest first,
-- each with `group` and `since_ms`, and the stale members.
--@include format_int
--@include try_read
--@include get_snooze_member
local MAX_SNOOZED_BYTES = 16777216

local function read_snoozes(shard, start, count)
  local entries = try_read("ZRANGE", shard.prefix .. ":snoozed", format_int(start), format_int(start + count - 1),
    "WITHSCORES") or {}
  local current = {}
  local stale = {}
  local bytes = 0
  for index = 1, #entries, 2 do
    local member = entries[index]
    local group = string.match(string.sub(member, ID_LENGTH + 1), "^[^\254]*")
    local head = try_read("LINDEX", shard.prefix .. ":q:" .. group, "0") or ""
    if get_snooze_member(shard, group, head) == member then
      local score = tonumber(entries[index + 1]) or 0
      local since_ms = math.max(0, math.min(score, shard.now_ms)) -- The clock may have moved backwards.
      current[#current + 1] = { group = group, since_ms = since_ms }
    else
      stale[#stale + 1] = member
    end
    bytes = bytes + #head
    if bytes > MAX_SNOOZED_BYTES then break end
  end
  return current, stale
end

--@define prune_snoozes
-- Delete the stale entries from a random page of `count` entries.
--@include try_read
--@include read_snoozes
local function prune_snoozes(shard, count)
  local key = shard.prefix .. ":snoozed"
  local pages = math.ceil((try_read("ZCARD", key) or 0) / count)
  if pages == 0 then return end
  local page = shard.now_us % pages -- The clock serves as a random number.
  local _, stale = read_snoozes(shard, page * count, count)
  if #stale > 0 then redis.call("ZREM", key, unpack(stale)) end
end

--@define record_snooze
-- Record the first snooze of a group's head.
--@include format_int
--@include prune_snoozes
--@include get_snooze_member
local function record_snooze(shard, group)
  local CHECKS_PER_SNOOZE = 4 -- More than one, so that stale entries are deleted faster than they are added.
  local head = redis.call("LINDEX", shard.prefix .. ":q:" .. group, "0") or ""
  local member = get_snooze_member(shard, group, head)
  local is_first = redis.pcall("ZADD", shard.prefix .. ":snoozed", "NX", format_int(shard.now_ms), member) == 1
  if is_first then prune_snoozes(shard, CHECKS_PER_SNOOZE) end
end

--@define take_snooze
-- Delete a head's entry. Return the time of its first snooze, if it has one, and the member.
--@include try_read
--@include get_snooze_member
local function take_snooze(shard, group, head)
  local member = get_snooze_member(shard, group, head)
  local since_ms = try_read("ZSCORE", shard.prefix .. ":snoozed", member)
  if since_ms then redis.call("ZREM", shard.prefix .. ":snoozed", member) end
  return since_ms, member
end

--@define summarize_snoozes
-- Return {number of groups, the group that has snoozed longest, for how many ms, 1 if all entries were checked}, or {}.
-- Paused groups are left out.
--@include try_read
--@include read_snoozes
local MAX_SNOOZES_CHECKED = 1000

local function summarize_snoozes(shard)
  local current, stale = read_snoozes(shard, 0, MAX_SNOOZES_CHECKED)
  local count = 0
  local oldest = nil
  for _, snooze in ipairs(current) do
    local is_paused = try_read("HEXISTS", shard.prefix .. ":paused", snooze.group) == 1
    if not is_paused then
      count = count + 1
      oldest = oldest or snooze
    end
  end
  if not oldest then return {} end
  local is_complete = #current + #stale == redis.call("ZCARD", shard.prefix .. ":snoozed")
  return { count, oldest.group, shard.now_ms - oldest.since_ms, is_complete and 1 or 0 }
end

--@define review_snoozes
-- Prune the entries. If a group has snoozed for ten minutes, return their summary to one caller per hour.
--@include format_int
--@include prune_snoozes
--@include summarize_snoozes
local LONG_SNOOZE_MS = 600000
local SNOOZE_LOG_INTERVAL_MS = "3600000"

local function review_snoozes(shard)
  local key = shard.prefix .. ":snoozed"
  prune_snoozes(shard, 500)
  if redis.call("EXISTS", shard.prefix .. ":snoozed:logged") == 1 then return nil end
  -- This cheap check also counts stale entries and paused groups, so the summary must confirm it.
  if redis.call("ZCOUNT", key, "-inf", format_int(shard.now_ms - LONG_SNOOZE_MS)) == 0 then return nil end
  local summary = summarize_snoozes(shard)
  local _, _, longest_ms = unpack(summary)
  if (longest_ms or 0) < LONG_SNOOZE_MS then return nil end
  redis.call("SET", shard.prefix .. ":snoozed:logged", "1", "PX", SNOOZE_LOG_INTERVAL_MS)
  return summary
end

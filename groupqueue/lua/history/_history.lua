-- Record finished messages for the HISTORY setting. See core/message_history.py for the format of a page.

--@define open_history
-- Return the state of the history, or nil if it is off or a key has the wrong type. `limits` is "<count> <age in
-- ms> <1 for the default codec>". It defaults to the stored limits, if a worker has confirmed them recently.
--@include try_read
local LIMITS_VALID_MS = 86400000

local function open_history(shard, limits)
  local stored = redis.pcall("GET", shard.prefix .. ":history:state")
  if type(stored) == "table" then return nil end
  local size, last_score, tail_score, tail_size, trimmed_ms, confirmed_ms, stored_limits =
    string.match(stored or "", "^(%d+) (%d+) (%d+) (%d+) (%d+) (%d+) (%d+ %d+ [01])$")
  confirmed_ms = limits and shard.now_ms or tonumber(confirmed_ms) or 0
  local key = shard.prefix .. ":history"
  local pages = confirmed_ms > shard.now_ms - LIMITS_VALID_MS and try_read("ZCARD", key)
  if not pages then return nil end
  limits = limits or stored_limits
  local max_count, max_age_ms, is_json = string.match(limits, "^(%d+) (%d+) (%d)$")
  return { key = key, size = pages > 0 and tonumber(size) or 0, last_score = tonumber(last_score) or 0,
    tail_score = tonumber(tail_score) or 0, tail_size = tonumber(tail_size) or 0,
    trimmed_ms = tonumber(trimmed_ms) or 0, confirmed_ms = confirmed_ms, limits = limits,
    max_count = tonumber(max_count), max_age_ms = max_age_ms, is_json = is_json == "1" }
end

--@define save_history
-- Store the state. Both keys expire, so that a history that was switched off disappears.
local function save_history(shard, history)
  local state = string.format("%d %d %d %d %d %d ", math.max(0, history.size), history.last_score,
    history.tail_score, history.tail_size, history.trimmed_ms, history.confirmed_ms)
  redis.pcall("PEXPIRE", history.key, history.max_age_ms)
  redis.pcall("SET", shard.prefix .. ":history:state", state .. history.limits, "PX", history.max_age_ms)
end

--@define get_page_size
-- Return the number of entries in a page, and the position of the first.
local function get_page_size(page)
  local digits = string.match(page, "^%d?%d?%d?%d?%d?")
  return tonumber(digits) or 0, #digits + 1
end

--@define append_history
-- Add `count` encoded entries as a page. The newest small pages (the tail) are merged once they have enough
-- entries, so that a quiet queue's history is as fast to scan as a busy one's.
--@include format_int
--@include get_page_size
local MIN_PAGE_SIZE = 64

local function append_history(shard, history, entries, count, worker)
  history.last_score = math.max(shard.now_us, history.last_score + 1)
  if history.tail_size == 0 then history.tail_score = history.last_score end
  history.size, history.tail_size = history.size + count, history.tail_size + count
  local score, earlier = format_int(history.last_score), {}
  if history.tail_size >= MIN_PAGE_SIZE then
    if history.tail_size > count then
      earlier = redis.call("ZRANGE", history.key, format_int(history.tail_score), score, "BYSCORE",
        "LIMIT", "0", MIN_PAGE_SIZE)
    end
    if earlier[1] then redis.call("ZREM", history.key, unpack(earlier)) end
    for index, page in ipairs(earlier) do
      local size, start = get_page_size(page)
      count, earlier[index] = count + size, string.sub(page, start)
    end
    history.tail_size = 0
  end
  redis.call("ZADD", history.key, score,
    format_int(count) .. table.concat(earlier) .. entries .. "\252" .. format_int(shard.now_us) .. " " .. worker)
end

--@define trim_history
-- Delete the oldest entries beyond the shard's share of the count and, once a second, pages beyond the age. Up
-- to 1% more is deleted if that avoids rewriting a page.
--@include format_int
--@include try_read
--@include get_page_size
local MAX_TRIMMED_PAGES, TRIM_INTERVAL_MS = 200, 1000

local function trim_history(shard, history)
  local shards, previous, phase =
    string.match(try_read("GET", shard.prefix .. ":layout") or "", "^%d+ ([1-9]%d*) ?(%d*) ?(%a*)")
  shards = tonumber(shards) or 1
  if phase == "listing" or phase == "moving" then shards = math.min(shards, tonumber(previous) or 1) end
  local share = math.ceil(history.max_count / shards)
  if history.size <= share and math.abs(shard.now_ms - history.trimmed_ms) < TRIM_INTERVAL_MS then return end
  history.trimmed_ms = shard.now_ms
  for _ = 1, MAX_TRIMMED_PAGES do
    local page, score = unpack(redis.call("ZRANGE", history.key, "0", "0", "WITHSCORES"))
    if not page then return end
    local excess, is_old = history.size - share, tonumber(score) / 1000 < shard.now - tonumber(history.max_age_ms)
    if excess <= 0 and not is_old then return end
    local size, start = get_page_size(page)
    redis.call("ZREM", history.key, page)
    if not is_old and size > excess + share / 100 then
      for _ = 1, excess do start = string.find(page, "\253", start + 1, true) or start end
      redis.call("ZADD", history.key, score, format_int(size - excess) .. string.sub(page, start))
      size = excess
    end
    history.size = history.size - size
    if not is_old and history.size <= share then return end
  end
end

--@define record_settled
-- Record the messages that `settle` removed. `argument` is the limits, followed by the entries that the worker
-- prepared for each settlement; each part ends with byte 251.
--@include open_history
--@include append_history
--@include trim_history
--@include save_history
local FULL_PAGE_SIZE = 128

local function record_settled(shard, settlements, argument, worker)
  local stop = string.find(argument, "\251", 1, true)
  local history = open_history(shard, string.sub(argument, 1, stop - 1))
  if not history then return end
  local parts, count = {}, 0
  for number, settlement in ipairs(settlements) do
    local start = stop + 1
    stop = string.find(argument, "\251", start, true)
    if shard.removed[number] then
      local entries = string.sub(argument, start, stop - 1)
      -- The group halts instead if the dead-letter stream rejects the message.
      if settlement.outcome == "halt" then entries = string.gsub(entries, "\253[^\254]*\254%x*\254dead\254.*", "") end
      parts[#parts + 1], count = entries, count + shard.removed[number]
    end
    if count >= FULL_PAGE_SIZE or (count > 0 and number == #settlements) then
      append_history(shard, history, table.concat(parts), count, worker)
      parts, count = {}, 0
    end
  end
  trim_history(shard, history)
  save_history(shard, history)
end

--@define record_removed
-- Record up to 1,000 leading messages that left a group without a handler call, in the history and in their
-- receipts. Call this before clear_head_state, which deletes the attempts of the first. With `is_behind`,
-- they weren't at the front.
--@include get_parent_group
--@include try_read
--@include open_history
--@include append_history
--@include trim_history
--@include save_history
--@include write_receipts
local function record_removed(shard, group, elements, outcome, is_behind)
  if #elements == 0 or shard.has_no_records then return end
  local is_watched, history = try_read("GET", shard.prefix .. ":watched"), open_history(shard)
  shard.has_no_records = not (is_watched or history)
  if is_watched then write_receipts(shard, elements, outcome) end
  if not history then return end
  local attempts = not is_behind and redis.call("HGET", shard.prefix .. ":attempts", group) or "0"
  local entries, start = {}, "\253" .. (get_parent_group(group) or group)
  for index, element in ipairs(elements) do
    local id = string.sub(element, 1, ID_LENGTH)
    -- Only the default codec is known to start with the topic rather than with user data.
    local body = history.is_json and string.sub(element, BODY_START, 1100) or ""
    local topic, task = string.match(body, '^%["(django%.tasks[.%l]*)",{"task":"([^"\\]+)"')
    local label = task and topic .. "\31" .. task or string.match(body, '^%["([^"\\]*)"') or ""
    entries[index] = table.concat({ start, id, outcome, index == 1 and attempts or "0", "", label }, "\254")
  end
  append_history(shard, history, table.concat(entries), #entries, "")
  trim_history(shard, history)
  save_history(shard, history)
end

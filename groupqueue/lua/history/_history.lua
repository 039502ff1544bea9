-- Record finished messages for the HISTORY setting.
--
-- `history` is a sorted set of pages, scored by time in µs. core/message_history.py decodes them:
--   page   <number of entries> <run>…
--   run    <entry>… HISTORY_RUN_END <server time in µs> " " <worker>
--   entry  HISTORY_ENTRY_START, then group, id, outcome, attempts, duration and label, with HISTORY_SEPARATOR between
-- A call adds its entries as a page with one run. The newest small pages, called the tail, are merged once they have
-- enough entries, so that a quiet queue's history is as fast to scan as a busy queue's.

-- These bytes never occur in UTF-8.
--@const HISTORY_RUN_END "\252"
--@const HISTORY_ENTRY_START "\253"
--@const HISTORY_SEPARATOR "\254"

--@define open_history
-- Return the state of the history, or nil if it is off or a key has the wrong type. `limits` is "<count> <age in
-- ms> <1 for the default codec>". It defaults to the stored limits, if a worker has confirmed them recently.
--@include try_read
local LIMITS_VALID_MS = 86400000

local function open_history(shard, limits)
  local stored = redis.pcall("GET", shard.prefix .. ":history:state")
  if type(stored) == "table" then return nil end
  -- save_history writes these values. The table at the end of this function explains them.
  local size, last_score, tail_score, tail_size, trimmed_ms, stored_confirmed_ms, stored_limits =
    string.match(stored or "", "^(%d+) (%d+) (%d+) (%d+) (%d+) (%d+) (%d+ %d+ [01])$")
  local confirmed_ms = shard.now_ms
  if not limits then
    limits = stored_limits
    confirmed_ms = tonumber(stored_confirmed_ms) or 0
    if confirmed_ms <= shard.now_ms - LIMITS_VALID_MS then return nil end
  end
  local key = shard.prefix .. ":history"
  local page_count = try_read("ZCARD", key)
  if not page_count then return nil end
  if page_count == 0 then size = "0" end -- The pages may have been deleted without the state.

  local max_count, max_age_ms, is_json = string.match(limits, "^(%d+) (%d+) (%d)$")
  return {
    key = key,
    size = tonumber(size) or 0, -- The number of entries.
    last_score = tonumber(last_score) or 0, -- The score of the newest page.
    tail_score = tonumber(tail_score) or 0, -- The score of the tail's first page.
    tail_size = tonumber(tail_size) or 0, -- The number of entries in the tail.
    trimmed_ms = tonumber(trimmed_ms) or 0, -- When trim_history last checked the oldest page.
    confirmed_ms = confirmed_ms, -- When a worker last sent the limits.
    limits = limits,
    max_count = tonumber(max_count),
    max_age_ms = max_age_ms,
    is_json = is_json == "1",
  }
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
-- Return the number of entries in a page, and the byte position of its first entry.
local function get_page_size(page)
  local digits = string.match(page, "^%d?%d?%d?%d?%d?") -- Up to five digits.
  return tonumber(digits) or 0, #digits + 1
end

--@define take_history_tail
-- Delete the stored pages of the tail. Return their runs as one string, and their number of entries.
--@include format_int
--@include get_page_size
local function take_history_tail(history, max_pages)
  local pages = redis.call("ZRANGE", history.key, format_int(history.tail_score), format_int(history.last_score),
    "BYSCORE", "LIMIT", "0", max_pages)
  if #pages > 0 then redis.call("ZREM", history.key, unpack(pages)) end
  local runs = {}
  local count = 0
  for index, page in ipairs(pages) do
    local size, start = get_page_size(page)
    runs[index] = string.sub(page, start)
    count = count + size
  end
  return table.concat(runs), count
end

--@define append_history
-- Add `count` encoded entries as a page. If that gives the tail enough entries, merge the tail into the new page.
--@include format_int
--@lazy take_history_tail
local function append_history(shard, history, entries, count, worker)
  local MIN_PAGE_SIZE = 64
  history.last_score = math.max(shard.now_us, history.last_score + 1) -- Scores are unique.
  local has_tail = history.tail_size > 0
  if not has_tail then history.tail_score = history.last_score end
  history.size = history.size + count
  history.tail_size = history.tail_size + count

  local earlier_runs = ""
  local earlier_count = 0
  if history.tail_size >= MIN_PAGE_SIZE then
    if has_tail then earlier_runs, earlier_count = take_history_tail(history, MIN_PAGE_SIZE) end
    history.tail_size = 0
  end
  local page = format_int(earlier_count + count) .. earlier_runs
    .. entries .. HISTORY_RUN_END .. format_int(shard.now_us) .. " " .. worker
  redis.call("ZADD", history.key, format_int(history.last_score), page)
end

--@define trim_history
-- Delete the oldest entries beyond the shard's share of the count and, once a second, pages beyond the age.
--@include format_int
--@include try_read
--@include get_page_size

-- Return how many entries this shard may keep. During resharding, use the smaller of the two shard counts.
local function get_history_share(shard, history)
  -- The layout is "<version> <shards>". During resharding, "<previous shards> <phase>" follows; see check_layout.
  local layout = try_read("GET", shard.prefix .. ":layout") or ""
  local current_shards, previous_shards, phase = string.match(layout, "^%d+ ([1-9]%d*) ?(%d*) ?(%a*)")
  local shards = tonumber(current_shards) or 1
  if phase == "listing" or phase == "moving" then shards = math.min(shards, tonumber(previous_shards) or 1) end
  return math.ceil(history.max_count / shards)
end

local function trim_history(shard, history)
  local MAX_TRIMMED_PAGES = 200
  local TRIM_INTERVAL_MS = 1000
  local share = get_history_share(shard, history)
  -- Use the absolute difference, because the clock may have moved backwards.
  local was_just_trimmed = math.abs(shard.now_ms - history.trimmed_ms) < TRIM_INTERVAL_MS
  if history.size <= share and was_just_trimmed then return end
  history.trimmed_ms = shard.now_ms
  local cutoff_ms = shard.now - tonumber(history.max_age_ms)
  local tolerance = share / 100 -- Delete up to 1% too many entries if that avoids rewriting a page.

  for _ = 1, MAX_TRIMMED_PAGES do
    local page, score = unpack(redis.call("ZRANGE", history.key, "0", "0", "WITHSCORES"))
    if not page then return end
    local excess = history.size - share
    local is_old = tonumber(score) / 1000 < cutoff_ms
    if excess <= 0 and not is_old then return end
    local size, start = get_page_size(page)
    redis.call("ZREM", history.key, page)
    local has_entries_to_keep = not is_old and size > excess + tolerance
    if has_entries_to_keep then
      -- Put the page back without its first `excess` entries.
      for _ = 1, excess do start = string.find(page, HISTORY_ENTRY_START, start + 1, true) or start end
      redis.call("ZADD", history.key, score, format_int(size - excess) .. string.sub(page, start))
      history.size = share
      return
    end
    history.size = history.size - size
    if not is_old and history.size <= share then return end -- The next page is newer, so it needn't be read.
  end
end

--@define record_settled
-- Record the messages that `settle` removed. The worker has already encoded their entries, so `argument` is:
--   <limits for open_history> PART_END <entries of settlement 1> PART_END <entries of settlement 2> PART_END …
-- `settle` has set `shard.removed[number]` to the number of messages to record for each settlement. It is nil if the
-- settlement was rejected or removed nothing.
--@include open_history
--@include append_history
--@include trim_history
--@include save_history

-- Remove the entry with an outcome other than "handled", which is the last of a settlement's entries.
local function remove_entry(entries, outcome)
  local any_group = "[^" .. HISTORY_SEPARATOR .. "]*"
  local any_id = "%x*"
  local pattern = HISTORY_ENTRY_START .. table.concat({ any_group, any_id, outcome, ".*" }, HISTORY_SEPARATOR)
  local remaining = string.gsub(entries, pattern, "")
  return remaining
end

local function record_settled(shard, settlements, argument, worker)
  local PART_END = "\251"
  local FULL_PAGE_SIZE = 128
  local part_end = string.find(argument, PART_END, 1, true)
  local limits = string.sub(argument, 1, part_end - 1)
  local history = open_history(shard, limits)
  if not history then return end

  local page_parts = {}
  local page_size = 0
  for number, settlement in ipairs(settlements) do
    local part_start = part_end + 1
    part_end = string.find(argument, PART_END, part_start, true)
    local removed = shard.removed[number]
    if removed then
      local entries = string.sub(argument, part_start, part_end - 1)
      -- The worker may have expected another outcome. The group halts if the stream rejects a dead letter, and
      -- settle_cancelled records a cancelled task itself.
      if settlement.outcome == "halt" or settlement.is_recorded then
        entries = remove_entry(entries, settlement.release_kind == "cancel" and "cancelled" or "dead")
      end
      page_parts[#page_parts + 1] = entries
      page_size = page_size + removed
    end
    if page_size >= FULL_PAGE_SIZE then
      append_history(shard, history, table.concat(page_parts), page_size, worker)
      page_parts = {}
      page_size = 0
    end
  end
  if page_size > 0 then append_history(shard, history, table.concat(page_parts), page_size, worker) end
  trim_history(shard, history)
  save_history(shard, history)
end

--@define record_removed
-- Record up to 1,000 messages that left a group without a handler call, in the history and in their receipts.
-- Unless `is_behind` is set, the first message was the head. Call this before clear_head_state deletes its attempts.
--@include get_parent_group
--@include try_read
--@include open_history
--@include append_history
--@include trim_history
--@include save_history
--@include write_receipts

-- Return "<topic>", "<topic>\31<task name>" or "" for an element in the default codec. Its body starts with
-- `["<topic>"`, and a task's body continues with `,{"task":"<task name>"`.
local function parse_json_label(element)
  local LAST_SEARCHED_BYTE = 1100
  local body = string.sub(element, BODY_START, LAST_SEARCHED_BYTE)
  local topic, task = string.match(body, '^%["(django%.tasks[.%l]*)",{"task":"([^"\\]+)"')
  if task then return topic .. "\31" .. task end
  return string.match(body, '^%["([^"\\]*)"') or ""
end

local function record_removed(shard, group, elements, outcome, is_behind)
  if #elements == 0 or shard.has_no_records then return end
  -- A receipt keeps the outcome of a message that an operator follows. `watched` exists if there may be any receipts.
  local is_watched = try_read("GET", shard.prefix .. ":watched")
  local history = open_history(shard)
  shard.has_no_records = not (is_watched or history) -- Saves these reads for the call's other groups.
  if is_watched then write_receipts(shard, elements, outcome) end
  if not history then return end

  local first_attempts = "0"
  if not is_behind then first_attempts = redis.call("HGET", shard.prefix .. ":attempts", group) or "0" end
  local name = get_parent_group(group) or group
  local duration = ""
  local worker = ""
  local entries = {}
  for index, element in ipairs(elements) do
    local id = string.sub(element, 1, ID_LENGTH)
    local attempts = index == 1 and first_attempts or "0"
    -- Only the default codec is known to start with the topic rather than with user data.
    local label = history.is_json and parse_json_label(element) or ""
    local fields = { HISTORY_ENTRY_START .. name, id, outcome, attempts, duration, label }
    entries[index] = table.concat(fields, HISTORY_SEPARATOR)
  end
  append_history(shard, history, table.concat(entries), #entries, worker)
  trim_history(shard, history)
  save_history(shard, history)
end

-- Detect that a shard has lost writes, and store and read the report.
--
-- Each worker writes an increasing number, its watermark, to the `meta` field `checkpoint <worker>`, and sends
-- it back as part of its evidence. No other client writes that field, so a missing or smaller watermark proves a
-- loss, however busy the shard has been since.
--
-- The evidence is a string of four numbers, which each heartbeat returns and the next heartbeat sends back:
--   watermark      the worker's latest watermark
--   loss_id        the id of the shard's last loss report, or 0
--   counter_total  the sum of the shard's counters, which shows whether the shard has changed
--   required       the watermark that the shard must have. It is normally the previous watermark, because in a planned
--                  failover the latest write may reach the old primary after the promotion

--@define parse_evidence
-- Return the fields of a worker's evidence, or nil if it has none yet. `counter_total` stays a string.
local function parse_evidence(text)
  local watermark, loss_id, counter_total, required = string.match(text, "^(%d+) (%d+) (%S+) (%d+)$")
  if not watermark then return nil end
  return {
    watermark = tonumber(watermark),
    loss_id = tonumber(loss_id),
    counter_total = counter_total,
    required = tonumber(required),
  }
end

--@define read_data_loss
-- Return the id of the shard's last loss report and the time of its detection. Both are 0 if there is no report, and
-- the time is 0 if the report is more than a day old. Ids increase even if the clock moves backwards.
--@include try_read
--@include is_timestamp
local function read_data_loss(shard)
  local RETENTION_MS = 86400000
  local report = try_read("HMGET", shard.prefix .. ":meta", "loss") or {}
  local id, detected_ms = string.match(report[1] or "", "^(%d+) (%d+)$")
  if not (id and is_timestamp(id)) then return 0, 0 end
  local is_recent = math.abs(shard.now_ms - tonumber(detected_ms)) < RETENTION_MS
  return tonumber(id), is_recent and tonumber(detected_ms) or 0
end

--@define predates_loss
-- Return whether a message's id was created before the shard's last known loss of data.
--@include try_read
local function predates_loss(shard, id)
  local created_ms = tonumber("0x" .. string.sub(id, 1, 12)) or 0 -- A UUIDv7 starts with its time.
  -- `loss` describes the last detected loss of data, and `replayed` the last restore of messages from the database.
  -- Both are "<number> <time in ms>".
  for _, event in ipairs(try_read("HMGET", shard.prefix .. ":meta", "loss", "replayed") or {}) do
    local at_ms = string.match(event or "", " (%d+)$")
    if at_ms and created_ms <= tonumber(at_ms) then return true end
  end
  return false
end

--@define read_watermark
-- Return the number at the start of a `meta` field, or 0.
--@include is_timestamp
local function read_watermark(shard, field)
  local number = string.match(redis.call("HGET", shard.prefix .. ":meta", field) or "", "^%d+")
  if not number or not is_timestamp(number) then return 0 end
  return tonumber(number)
end

--@define get_counter_total
-- Return a number that grows with every change to the shard's messages.
--@include try_read
local function get_counter_total(shard)
  local counters = try_read("HGETALL", shard.prefix .. ":stats") or {}
  local total = 0
  for index = 2, #counters, 2 do total = total + (tonumber(counters[index]) or 0) end
  return total
end

--@define check_evidence
-- Store a loss report if the shard contradicts a worker's evidence; see renew_evidence. Return when the loss was
-- detected, by this worker or by another one since the evidence was issued. Return 0 if there is no new loss.
--@include format_int
--@include read_data_loss
--@include read_watermark
--@include parse_evidence
local function check_evidence(shard, worker, evidence_text)
  local evidence = parse_evidence(evidence_text)
  if not evidence then return 0 end
  local loss_id, detected_ms = read_data_loss(shard)
  local is_already_reported = loss_id > evidence.loss_id and detected_ms > 0
  if is_already_reported then return detected_ms end

  local stored = read_watermark(shard, "checkpoint " .. worker)
  -- The worker's watermark may have been deleted on purpose, so the highest deleted watermark also counts.
  local pruned = read_watermark(shard, "pruned")
  if math.max(stored, pruned) >= evidence.required then return 0 end
  -- The id must exceed every id that the workers know, even if the last report was lost too.
  local new_id = math.max(shard.now_ms, loss_id + 1, evidence.loss_id + 1)
  redis.call("HSET", shard.prefix .. ":meta", "loss", format_int(new_id) .. " " .. format_int(shard.now_ms))
  return shard.now_ms
end

--@define renew_evidence
-- Advance a worker's watermark if the shard has changed, and return the worker's next evidence.
--@include format_int
--@include get_counter_total
--@include read_data_loss
--@include read_watermark
--@lazy prune_watermarks
--@include parse_evidence
local function format_evidence(watermark, loss_id, counter_total, required)
  return string.format("%d %d %s %d", watermark, loss_id, counter_total, required)
end

local function renew_evidence(shard, worker, evidence_text)
  local previous = parse_evidence(evidence_text) or { watermark = 0 }
  local field = "checkpoint " .. worker
  local loss_id = read_data_loss(shard)
  local counter_total = string.format("%.0f", get_counter_total(shard))
  local stored = read_watermark(shard, field)

  -- An idle shard keeps its watermark, so that losing nothing but heartbeats isn't reported.
  local is_idle = stored == previous.watermark and loss_id == previous.loss_id
    and counter_total == previous.counter_total
  if is_idle then return format_evidence(stored, loss_id, counter_total, stored) end

  local is_first = stored == 0
  if is_first then prune_watermarks(shard) end -- Each worker that adds a field removes outdated fields.
  local pruned = read_watermark(shard, "pruned")
  -- Exceed every earlier value, even after a clock jump, so that no older state of the shard passes the check.
  local watermark = math.max(shard.now_ms, stored + 1, previous.watermark + 1, pruned + 1)
  redis.call("HSET", shard.prefix .. ":meta", field, format_int(watermark))

  local required = math.min(stored, previous.watermark)
  -- At first and after a loss, there is no earlier watermark to rely on.
  if is_first or loss_id ~= previous.loss_id then required = watermark end
  return format_evidence(watermark, loss_id, counter_total, required)
end

--@define prune_watermarks
-- Delete the watermarks that are more than an hour old from the next page of `meta`. The `pruned` field holds the
-- highest watermark ever deleted and the scan cursor. That watermark stands in for the deleted ones, so that a
-- worker that returns later doesn't mistake the deletion for a loss.
--@include format_int
--@include read_watermark
local function prune_watermarks(shard)
  local RETENTION_MS = 3600000
  local MAX_CURSOR_DIGITS = 18
  local meta = shard.prefix .. ":meta"
  local highest = read_watermark(shard, "pruned")
  local cursor = string.match(redis.call("HGET", meta, "pruned") or "", " (%d+)$") or "0"
  if #cursor > MAX_CURSOR_DIGITS then cursor = "0" end -- Manually edited; HSCAN might reject it.
  local next_cursor, entries = unpack(redis.call("HSCAN", meta, cursor, "COUNT", "100"))
  for index = 1, #entries, 2 do
    local field = entries[index]
    local watermark = string.find(field, "^checkpoint ") and read_watermark(shard, field)
    if watermark and watermark < shard.now_ms - RETENTION_MS then
      highest = math.max(highest, watermark)
      redis.call("HDEL", meta, field)
    end
  end
  redis.call("HSET", meta, "pruned", format_int(highest) .. " " .. next_cursor)
end

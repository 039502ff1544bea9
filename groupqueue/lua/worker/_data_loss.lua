-- Detect that a shard has lost writes, and store and read the report.
--
-- Each worker writes an increasing number, its watermark, to the `meta` field `checkpoint <worker>`, and sends
-- it back as part of its evidence. No other client writes that field, so a missing or smaller watermark proves a
-- loss, however busy the shard has been since.

--@define read_data_loss
-- Return the id of the shard's last loss report, or 0, and when that loss was detected, or 0 if the report is more
-- than a day old. Ids increase even if the clock moves backwards.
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

--@define read_watermark
-- Return the number at the start of a `meta` field, or 0.
--@include is_timestamp
local function read_watermark(shard, field)
  local number = string.match(redis.call("HGET", shard.prefix .. ":meta", field) or "", "^%d+")
  return number and is_timestamp(number) and tonumber(number) or 0
end

--@define get_counter_total
-- Return a number that grows with every change to the shard's messages.
--@include try_read
local function get_counter_total(shard)
  local counters, total = try_read("HGETALL", shard.prefix .. ":stats") or {}, 0
  for index = 2, #counters, 2 do total = total + (tonumber(counters[index]) or 0) end
  return total
end

--@define check_evidence
-- Store a loss report if the shard contradicts a worker's evidence; see renew_evidence. Return when the loss was
-- detected, by this worker or by another one since the evidence was issued. Return 0 if there is no new loss.
--@include format_int
--@include read_data_loss
--@include read_watermark
local function check_evidence(shard, worker, evidence)
  local known_id, settled = string.match(evidence, "^%d+ (%d+) %S+ (%d+)$")
  if not settled then return 0 end
  local id, detected_ms = read_data_loss(shard)
  if id > tonumber(known_id) and detected_ms > 0 then return detected_ms end
  local stored = math.max(read_watermark(shard, "checkpoint " .. worker), read_watermark(shard, "pruned"))
  -- Ignore the latest watermark: in a planned failover, it may reach the old primary after the promotion.
  if stored >= tonumber(settled) then return 0 end
  local new_id = math.max(shard.now_ms, id + 1, tonumber(known_id) + 1)
  redis.call("HSET", shard.prefix .. ":meta", "loss", format_int(new_id) .. " " .. format_int(shard.now_ms))
  return shard.now_ms
end

--@define renew_evidence
-- Return a worker's next evidence: "<watermark> <id of the last loss report> <sum of the counters> <the
-- settled watermark>". A watermark is settled if it is the first, follows a loss, or a later heartbeat has found it.
-- The watermark only advances when the rest changes, so losing the heartbeats of an idle shard is not reported.
--@include format_int
--@include get_counter_total
--@include read_data_loss
--@include read_watermark
--@lazy prune_watermarks
local function renew_evidence(shard, worker, evidence)
  local field = "checkpoint " .. worker
  local state = string.format("%d %.0f", (read_data_loss(shard)), get_counter_total(shard))
  local stored, confirmed = read_watermark(shard, field), tonumber(string.match(evidence, "^%d+") or "0")
  local unchanged = format_int(stored) .. " " .. state
  if string.match(evidence, "^(.*) %d+$") == unchanged then return unchanged .. " " .. format_int(stored) end
  if stored == 0 then prune_watermarks(shard) end
  local pruned = read_watermark(shard, "pruned")
  local watermark = format_int(math.max(shard.now_ms, stored + 1, confirmed + 1, pruned + 1))
  redis.call("HSET", shard.prefix .. ":meta", field, watermark)
  local is_routine = stored > 0 and string.match(evidence, "^%d+ (%d+)") == string.match(state, "^%d+")
  return watermark .. " " .. state .. " " .. (is_routine and format_int(math.min(stored, confirmed)) or watermark)
end

--@define prune_watermarks
-- Delete the watermarks that are more than an hour old from the next page of `meta`. The `pruned` field holds the
-- highest watermark ever deleted and the scan cursor. That watermark stands in for the deleted ones, so that a
-- worker that returns later doesn't mistake the deletion for a loss.
--@include format_int
--@include read_watermark
local function prune_watermarks(shard)
  local RETENTION_MS, MAX_CURSOR_DIGITS = 3600000, 18
  local meta, highest = shard.prefix .. ":meta", read_watermark(shard, "pruned")
  local cursor = string.match(redis.call("HGET", meta, "pruned") or "", " (%d+)$") or "0"
  local page = redis.call("HSCAN", meta, #cursor <= MAX_CURSOR_DIGITS and cursor or "0", "COUNT", "100")
  for index = 1, #page[2], 2 do
    local field = page[2][index]
    local watermark = string.find(field, "^checkpoint ") and read_watermark(shard, field)
    if watermark and watermark < shard.now_ms - RETENTION_MS then
      highest = math.max(highest, watermark)
      redis.call("HDEL", meta, field)
    end
  end
  redis.call("HSET", meta, "pruned", format_int(highest) .. " " .. page[1])
end

-- report_metrics: add a worker's handler metrics to the current minute's bucket, which is kept for 48 hours.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  number of topics, 1..100
-- then per topic: topic, metrics
-- Reply {"ok"}
-- Invariants: metrics have the form "<name>=<number> …" (see core/topic_statistics.py) and are summed by name. A
-- bucket holds at most 100 topics; further topics are combined under the empty name. It also holds at most 100
-- labels of the form "<topic>\31<name>"; further names are combined under their topic.
--@include init_shard
--@include format_int
--@include try_read
local MAX_TOPICS, METRICS_TTL_SECONDS = 100, "172800"

local count = tonumber(ARGV[1])

local function merge_metrics(stored, reported)
  local totals, metrics = {}, {}
  for name, number in string.gmatch((stored or "") .. " " .. reported, "(%w+)=(%d+)") do
    totals[name] = (totals[name] or 0) + tonumber(number)
  end
  for name, number in pairs(totals) do metrics[#metrics + 1] = name .. "=" .. format_int(number) end
  return table.concat(metrics, " ")
end

local shard = init_shard(KEYS[1])
local minute_key = shard.prefix .. ":work:" .. format_int(math.floor(shard.now_ms / 60000))
local topics = try_read("HGETALL", minute_key)
local is_known, counts = {}, { names = 0, topics = 0 }

local function admit(label)
  local kind = string.find(label, "\31", 1, true) and "names" or "topics"
  if not is_known[label] and counts[kind] < MAX_TOPICS then
    is_known[label], counts[kind] = true, counts[kind] + 1
  end
  return is_known[label] and label
end

for index = 1, topics and #topics or 0, 2 do
  if topics[index] ~= "" then admit(topics[index]) end
end
-- Ignore a key of the wrong type: metrics must not interrupt the worker.
for number = 1, topics and count or 0 do
  local label, reported = ARGV[number * 2], ARGV[number * 2 + 1]
  label = admit(label) or admit(string.match(label, "^[^\31]*")) or ""
  redis.call("HSET", minute_key, label, merge_metrics(redis.call("HGET", minute_key, label), reported))
end
if topics then redis.call("EXPIRE", minute_key, METRICS_TTL_SECONDS) end
return { "ok" }

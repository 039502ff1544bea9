-- report_metrics: add a worker's handler metrics to the current minute's bucket, which is kept for 48 hours.
-- Metrics are reported by label: a topic, or "<topic>\31<name>" for one of the tasks that share a topic.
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
local MAX_TOPICS = 100
local METRICS_TTL_SECONDS = "172800"
local OTHER_TOPICS = ""

local count = tonumber(ARGV[1])

-- Sum two strings of metrics by name. For example, "a=1 b=2" and "a=3" give "a=4 b=2", in any order.
local function merge_metrics(stored, reported)
  local totals = {}
  local metrics = {}
  for name, number in string.gmatch((stored or "") .. " " .. reported, "(%w+)=(%d+)") do
    totals[name] = (totals[name] or 0) + tonumber(number)
  end
  for name, number in pairs(totals) do metrics[#metrics + 1] = name .. "=" .. format_int(number) end
  return table.concat(metrics, " ")
end

-- The labels that the bucket has, and how many there are of each kind.
local is_known = {}
local counts = { names = 0, topics = 0 }

-- Give a label its own field if the bucket has room. Return whether the label has a field.
local function reserve_field(label)
  if is_known[label] then return true end
  local kind = string.find(label, "\31", 1, true) and "names" or "topics"
  if counts[kind] >= MAX_TOPICS then return false end
  is_known[label] = true
  counts[kind] = counts[kind] + 1
  return true
end

-- Reserve and return the most specific field that the bucket has room for: the label, its topic, or OTHER_TOPICS.
local function choose_field(label)
  if reserve_field(label) then return label end
  local topic = string.match(label, "^[^\31]*")
  if reserve_field(topic) then return topic end
  return OTHER_TOPICS
end

local shard = init_shard(KEYS[1])
local minute_key = shard.prefix .. ":work:" .. format_int(math.floor(shard.now_ms / 60000))
local bucket = try_read("HGETALL", minute_key)
-- Ignore a key of the wrong type: metrics must not interrupt the worker.
if not bucket then return { "ok" } end
-- The existing fields count towards the limits.
for index = 1, #bucket, 2 do
  local label = bucket[index]
  if label ~= OTHER_TOPICS then reserve_field(label) end
end
for number = 1, count do
  local label = ARGV[number * 2]
  local reported = ARGV[number * 2 + 1]
  local field = choose_field(label)
  local stored = redis.call("HGET", minute_key, field)
  redis.call("HSET", minute_key, field, merge_metrics(stored, reported))
end
redis.call("EXPIRE", minute_key, METRICS_TTL_SECONDS)
return { "ok" }

-- report: add what a worker has handled to the figures of the running minute, which are kept for 48 hours.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] count   integer  topics, 1..100
-- then per topic: topic, metrics
-- Reply {"ok"}
-- Invariants: figures are "<name>=<number> …", see core/histogram.py, and those of the same name are added up. A minute
-- has 100 topics at most; what comes after them is counted together under the empty name.
--@include init_shard
--@include format_int
--@include try_read
local MAX_TOPICS, MINUTES_KEPT_S = 100, "172800"

local function sum(noted, told)
  local numbers, figures = {}, {}
  for name, number in string.gmatch((noted or "") .. " " .. told, "(%w+)=(%d+)") do
    numbers[name] = (numbers[name] or 0) + tonumber(number)
  end
  for name, number in pairs(numbers) do figures[#figures + 1] = name .. "=" .. format_int(number) end
  return table.concat(figures, " ")
end

local shard = init_shard(KEYS[1])
local minute = shard.prefix .. ":work:" .. format_int(math.floor(shard.now_ms / 60000))
local topics = try_read("HLEN", minute)
-- Figures of another type are no error: a worker has more to do than to tell of itself.
for number = 1, topics and tonumber(ARGV[1]) or 0 do
  local topic, told = ARGV[number * 2], ARGV[number * 2 + 1]
  local noted = redis.call("HGET", minute, topic)
  if not noted and topics >= MAX_TOPICS then
    topic, noted = "", redis.call("HGET", minute, "")
  end
  topics = topics + redis.call("HSET", minute, topic, sum(noted, told))
end
if topics then redis.call("EXPIRE", minute, MINUTES_KEPT_S) end
return { "ok" }

-- explain: read everything about one group, at a cost that does not depend on the queue's length.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] holder  string   the worker that has the group in another shard, to be told of; or ""
-- Reply {name, value, …} of now_ms; group, see describe_group in inspection/_rows.lua; ahead (due groups that have waited
--   longer); above (due groups in higher tiers); holder {field, value, …}; stopped (ms and reason of a
--   stop of the whole queue, or ""); queue_free_us (the moment from which the rate of the whole queue lets
--   a message go, or ""); doomed (how many of its messages are still to be dead-lettered, and the id of the
--   head that they follow, or ""); details (ms of the head's last failure, its topic and traceback, or "");
--   at_it (workers, see `inspect`, that last said that a handler is at a message of the group, and perhaps
--   others; of the first 200); heard_ms (the last heartbeat of ARGV[2], or "")
-- Invariants: nothing is written.
--@include open_shard
--@include read
--@include describe_group
--@include has_flag
--@include get_next_allowed_us
--@include flatten
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "details", "workers", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, group = shard.prefix, ARGV[1]
local row = describe_group(shard, group)
local tier, due = row.tier, row.due
local ahead, above = 0, 0
if row.token == "" and tonumber(due) and tonumber(due) <= shard.now then
  local now = string.format("%.3f", shard.now)
  for _, other in ipairs({ "0", "1", "2", "3", "4" }) do
    ahead = ahead + redis.call("ZCOUNT", prefix .. ":ready:" .. other, "-inf", "(" .. due)
    if other > tier then
      above = above + redis.call("ZCOUNT", prefix .. ":ready:" .. other, "-inf", now)
    end
  end
end
local holder = ARGV[2] ~= "" and ARGV[2] or row.holder
local at_it = {}
local workers = redis.call("ZRANGE", prefix .. ":workers", 0, 199, "WITHSCORES")
for index = 1, #workers, 2 do
  local key = prefix .. ":worker:" .. workers[index]
  local running = read("HGET", key, "running") or ""
  -- Other names are written with escapes.
  if running ~= "" and (string.find(group, "[^%w%-_.:/@ ]") or string.find(running, '"' .. group .. '"', 1, true)) then
    at_it[#at_it + 1] = flatten({ id = workers[index], seen_ms = workers[index + 1], fields = read("HGETALL", key) })
  end
end
return flatten({
  at_it = at_it, now_ms = shard.now_ms, group = flatten(row), ahead = ahead, above = above,
  holder = holder ~= "" and read("HGETALL", prefix .. ":worker:" .. holder) or {},
  heard_ms = ARGV[2] ~= "" and redis.call("ZSCORE", prefix .. ":workers", holder) or "",
  stopped = has_flag(shard, "stopped") and redis.call("HGET", prefix .. ":meta", "stopped") or "",
  queue_free_us = get_next_allowed_us(shard, ""), details = redis.call("HGET", prefix .. ":details", group) or "",
  doomed = has_flag(shard, "doomed") and redis.call("HGET", prefix .. ":doomed", group) or "",
})

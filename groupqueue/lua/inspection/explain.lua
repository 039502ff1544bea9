-- explain: read the full state of one group. The cost does not depend on the queue's length.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string
-- ARGV[2] holder  string  a worker to report on that holds the group in another shard, or ""
-- Reply {name, value, …} with:
--   now_ms         the server time
--   group          see describe_group in inspection/_rows.lua
--   ahead          the number of due groups that have waited longer
--   above          the number of due groups in higher tiers
--   holder         the lease holder's registration, {field, value, …}
--   heard_ms       the last heartbeat of ARGV[2], or ""
--   stopped        "<ms> <reason>" if the queue is stopped, or ""
--   topic_pauses   see read_topic_pauses in operations/_topic_pauses.lua
--   queue_free_us  when the queue's rate limit allows the next message, or ""
--   doomed         "<messages awaiting dead-lettering> <id of the failed head>", or ""
--   details        the time, topic and traceback of the head's last failure, or ""
--   cutoff         identifies the group's current messages for `purge_to_cutoff`
--   last_token     the shard's latest fencing token, or ""
--   halted_id      the id of a concurrent group's first halted message, or ""
--   at_it          workers (see `inspect`) that last reported running a handler for the group. Only the first
--                  200 workers are checked, and false positives are possible.
-- Invariants: read-only.
--@include open_shard
--@include read
--@include try_read
--@include describe_group
--@include has_flag
--@include get_next_allowed_us
--@include get_purge_cutoff
--@include get_subgroups
--@include read_topic_pauses
--@include flatten
local group, remote_holder = ARGV[1], ARGV[2]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "details", "workers", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix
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
local holder = remote_holder ~= "" and remote_holder or row.holder
local busy_workers = {}
local workers = redis.call("ZRANGE", prefix .. ":workers", 0, 199, "WITHSCORES")
for index = 1, #workers, 2 do
  local key = prefix .. ":worker:" .. workers[index]
  local running = read("HGET", key, "running") or ""
  -- Names with special characters are escaped in `running`, so they match every busy worker.
  if running ~= "" and (string.find(group, "[^%w%-_.:/@ ]") or string.find(running, '"' .. group .. '"', 1, true)) then
    busy_workers[#busy_workers + 1] =
      flatten({ id = workers[index], seen_ms = workers[index + 1], fields = read("HGETALL", key) })
  end
end
return flatten({
  cutoff = table.concat(get_purge_cutoff(shard, group), ":"),
  topic_pauses = read_topic_pauses(shard),
  last_token = try_read("GET", prefix .. ":fence") or "",
  halted_id = string.sub(get_subgroups(shard, group, "3")[1] or "", -ID_LENGTH),
  at_it = busy_workers, now_ms = shard.now_ms, group = flatten(row), ahead = ahead, above = above,
  holder = holder ~= "" and read("HGETALL", prefix .. ":worker:" .. holder) or {},
  heard_ms = remote_holder ~= "" and redis.call("ZSCORE", prefix .. ":workers", holder) or "",
  stopped = has_flag(shard, "stopped") and redis.call("HGET", prefix .. ":meta", "stopped") or "",
  queue_free_us = get_next_allowed_us(shard, ""), details = redis.call("HGET", prefix .. ":details", group) or "",
  doomed = has_flag(shard, "doomed") and redis.call("HGET", prefix .. ":doomed", group) or "",
})

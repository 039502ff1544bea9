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
--   cascade        "<messages awaiting dead-lettering> <id of the failed head>", or ""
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
--@include get_next_allowed_us
--@include get_purge_cutoff
--@include get_subgroups
--@include read_topic_pauses
--@include flatten
--@include each_pair
--@include read_flagged_field
--@include format_purge_cutoff
local MAX_CHECKED_WORKERS = 200

local group = ARGV[1]
local remote_holder = ARGV[2]
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "holders", "paused", "scheduled",
  "unhandled", "details", "workers", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix = shard.prefix

-- Return the reply's `ahead` and `above`. Both are 0 unless the group is due and waiting for a worker.
local function count_competing_groups(summary)
  local due_ms = tonumber(summary.due)
  local is_due = due_ms and due_ms <= shard.now
  local is_leased = summary.token ~= ""
  if is_leased or not is_due then return 0, 0 end
  local now = string.format("%.3f", shard.now)
  local ahead = 0
  local above = 0
  for _, tier in ipairs({ "0", "1", "2", "3", "4" }) do
    local ready_key = prefix .. ":ready:" .. tier
    ahead = ahead + redis.call("ZCOUNT", ready_key, "-inf", "(" .. summary.due)
    if tier > summary.tier then above = above + redis.call("ZCOUNT", ready_key, "-inf", now) end
  end
  return ahead, above
end

-- Return whether the JSON in a worker's `running` field may name the group.
local function may_name_group(running)
  if running == "" then return false end
  -- Special characters may be escaped there, so a name that has any matches every busy worker.
  if string.find(group, "[^%w%-_.:/@ ]") then return true end
  return string.find(running, '"' .. group .. '"', 1, true) ~= nil
end

local function find_workers_running_group()
  local workers = {}
  local heartbeats = redis.call("ZRANGE", prefix .. ":workers", 0, MAX_CHECKED_WORKERS - 1, "WITHSCORES")
  for id, seen_ms in each_pair(heartbeats) do
    local key = prefix .. ":worker:" .. id
    if may_name_group(read("HGET", key, "running") or "") then
      table.insert(workers, flatten({ id = id, seen_ms = seen_ms, fields = read("HGETALL", key) }))
    end
  end
  return workers
end

local function read_registration(worker)
  if worker == "" then return {} end
  return read("HGETALL", prefix .. ":worker:" .. worker)
end

local summary = describe_group(shard, group)
local ahead, above = count_competing_groups(summary)
local holder = summary.holder
local heard_ms = ""
if remote_holder ~= "" then
  holder = remote_holder
  heard_ms = redis.call("ZSCORE", prefix .. ":workers", remote_holder) or ""
end
local cutoff = get_purge_cutoff(shard, group)
local halted_subgroup = get_subgroups(shard, group, SLOT_HALTED)[1] or ""
return flatten({
  now_ms = shard.now_ms,
  group = flatten(summary),
  ahead = ahead,
  above = above,
  holder = read_registration(holder),
  heard_ms = heard_ms,
  stopped = read_flagged_field(shard, "stopped", "meta", "stopped"),
  topic_pauses = read_topic_pauses(shard),
  queue_free_us = get_next_allowed_us(shard, WHOLE_QUEUE),
  cascade = read_flagged_field(shard, "doomed", "doomed", group),
  details = redis.call("HGET", prefix .. ":details", group) or "",
  cutoff = format_purge_cutoff(cutoff),
  last_token = try_read("GET", prefix .. ":fence") or "",
  halted_id = string.sub(halted_subgroup, -ID_LENGTH), -- A subgroup's name ends in its message's id.
  at_it = find_workers_running_group(),
})

-- resume: let a paused or halted group go on; a halted head gets a new set of attempts.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] group   string   or a started message of a wide group
-- ARGV[2] halted_ms  integer or ""  then only if it was halted at that moment
-- ARGV[3] operation  string  tells a repetition from a new call
-- Reply {"ok", "paused" | "halted"} | {"not paused"} | {"repeated"}
-- Invariants: a leased group's score is its lease's deadline again. Up to a thousand halted messages of a
-- wide group go on as well.
--@include open_shard
--@include format_int
--@include format_score
--@include get_tier
--@include clear_head_state
--@include apply_hold
--@include get_subgroups
--@include get_parent_group
--@include get_width
--@include offer_slot
--@include wake_worker
--@include is_repeated
--@include record_call
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "errors", "paused",
  "scheduled", "ready:0", "ready:1", "ready:2", "ready:3", "ready:4" })
local prefix, group = shard.prefix, ARGV[1]
if is_repeated(shard, ARGV[3], "1") then return { "repeated" } end
local first
local function let_go(held, now)
  local why = redis.call("HGET", prefix .. ":paused", held)
  if not why then return end
  local kind = string.match(why, "^%a+")
  local lease_ms, due = redis.call("PTTL", prefix .. ":lock:" .. held), format_score(now)
  due = lease_ms > 0 and format_int(shard.now_ms + lease_ms) or apply_hold(shard, held, due)
  redis.call("HDEL", prefix .. ":paused", held)
  if kind == "halted" then clear_head_state(shard, { held }) end
  redis.call("ZADD", prefix .. ":ready:" .. get_tier(shard, held), "XX", due, held)
  first = first or kind or "paused" -- a note that was written by hand may not say which
end
local noted = ARGV[2] ~= "" and redis.call("HGET", prefix .. ":paused", group)
if ARGV[2] ~= "" and string.match(noted or "", "^halted (%d+)") ~= ARGV[2] then return { "not paused" } end
let_go(group, shard.now)
for _, halted in ipairs(get_subgroups(shard, group, "3")) do
  let_go(halted, shard.now - 0.001)
  redis.call("ZADD", prefix .. ":places:" .. group, "0", halted)
end
local wide = get_parent_group(group)
if wide then redis.call("ZADD", prefix .. ":places:" .. wide, "XX", "0", group) end
if not first then return { "not paused" } end
for _ = 1, get_width(shard, wide or group) or 0 do
  if not offer_slot(shard, wide or group) then break end
end
record_call(shard, ARGV[3], "1")
wake_worker(shard)
return { "ok", first }

-- unpack: apply a migration batch from another shard; see `pack`.
-- FLAGS
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] sender  integer  source shard
-- ARGV[2] number  integer  batch number; 0 for rows that are safe to apply twice
-- then per value: value; each row consists of its length, kind, name and values.
-- See unpack_row in sharding/_migration.lua.
-- Reply {"ok"} | {"repeated"} | {"later"} if due scheduled messages must be promoted first
-- Invariants: a batch is applied once. A group is not claimed until it has fully arrived. Fencing tokens only
-- increase.
--@include open_shard
--@include format_int
--@include read
--@include set_flag
--@include get_tier
--@include apply_hold
--@include wake_worker
--@include is_scheduled_due
--@lazy promote_before_publish
--@include unpack_row
local sender, number = ARGV[1], tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "outages", "errors", "unhandled",
  "details", "paused", "rates", "doomed", "wide", "meta", "fence", "dead", "scheduled", "scheduled:data",
  "scheduled:held", "scheduled:dedup", "moving", "move", "ready:0", "ready:1", "ready:2", "ready:3",
  "ready:4" })
local prefix = shard.prefix
if number > 0 and number <= tonumber(redis.call("HGET", prefix .. ":move", sender) or "0") then
  return { "repeated" }
end

local rows, offset = {}, 3
while offset < #ARGV do
  local row = { unpack(ARGV, offset + 1, offset + tonumber(ARGV[offset])) }
  if row[1] == "group" then read("LLEN", prefix .. ":q:" .. row[2]) end
  if row[1] == "lane" then read("ZCARD", prefix .. ":places:" .. row[3]) end
  if row[1] == "relayed" then read("ZCARD", prefix .. ":" .. row[2]) end
  rows[#rows + 1], offset = row, offset + #row + 1
end
if number > 0 and is_scheduled_due(shard) and promote_before_publish(shard) then return { "later" } end

shard.due = {}
for _, row in ipairs(rows) do unpack_row(shard, row) end
for _, flag in ipairs({ "moving", "rates", "doomed", "wide" }) do
  set_flag(shard, flag, redis.call("HLEN", prefix .. ":" .. flag) > 0)
end
for group, due in pairs(shard.due) do
  local ready = prefix .. ":ready:" .. get_tier(shard, group)
  if redis.call("HEXISTS", prefix .. ":paused", group) == 1 then
    redis.call("ZADD", ready, "+inf", group)
  else
    redis.call("ZADD", ready, "NX", apply_hold(shard, group, due), group)
  end
end
if number > 0 then
  redis.call("HSET", prefix .. ":move", sender, format_int(number))
  wake_worker(shard)
end
return { "ok" }

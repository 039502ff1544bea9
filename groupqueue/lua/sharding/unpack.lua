-- unpack: apply a migration batch from another shard; see `pack`.
-- FLAGS
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] sender  integer  source shard
-- ARGV[2] number  integer  batch number; 0 for rows that are safe to apply twice
-- then per value: value; each row consists of its length, kind, name and values.
-- See unpack_row in sharding/_unpacking.lua.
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
local FIRST_ROW_OFFSET = 3

local sender = ARGV[1]
local number = tonumber(ARGV[2])
local shard = open_shard(KEYS[1], { "prio", "attempts", "failures", "outages", "errors", "unhandled",
  "details", "paused", "rates", "doomed", "wide", "meta", "fence", "dead", "scheduled", "scheduled:data",
  "scheduled:held", "scheduled:dedup", "moving", "move", "ready:0", "ready:1", "ready:2", "ready:3",
  "ready:4", "slow" })
local prefix = shard.prefix

-- Raise an error if a row would add to a key of the wrong type. open_shard has checked the keys with fixed names.
local function check_key_types()
  local offset = FIRST_ROW_OFFSET
  while offset < #ARGV do
    local row_length, kind, name = unpack(ARGV, offset, offset + 2)
    if kind == "group" then
      read("LLEN", prefix .. ":q:" .. name)
    elseif kind == "lane" then -- A subgroup's row: its name, its parent and its slot state.
      local parent = ARGV[offset + 3]
      read("ZCARD", prefix .. ":places:" .. parent)
    elseif kind == "relayed" then
      read("ZCARD", prefix .. ":" .. name)
    end
    offset = offset + 1 + tonumber(row_length)
  end
end

-- For example, the values 2, "arrived", "order:7" are one row, of the kind "arrived".
local function apply_rows()
  local offset = FIRST_ROW_OFFSET
  while offset < #ARGV do
    local row_length = tonumber(ARGV[offset])
    unpack_row(shard, unpack(ARGV, offset + 1, offset + row_length))
    offset = offset + 1 + row_length
  end
end

local function add_to_ready_set(group, due)
  local ready_key = prefix .. ":ready:" .. get_tier(shard, group)
  if redis.call("HEXISTS", prefix .. ":paused", group) == 1 then
    redis.call("ZADD", ready_key, "+inf", group)
  else
    -- A group that arrives in several batches keeps the score that came with its head.
    redis.call("ZADD", ready_key, "NX", apply_hold(shard, group, due), group)
  end
end

local is_from_pack = number > 0
if is_from_pack then
  local last_received = tonumber(redis.call("HGET", prefix .. ":move", sender) or "0")
  if number <= last_received then return { "repeated" } end
end
check_key_types()
-- As in a publish, the arriving messages must not overtake scheduled messages that are already due.
if is_from_pack and is_scheduled_due(shard) then
  local has_more_due = promote_before_publish(shard)
  if has_more_due then return { "later" } end
end

shard.due = {} -- unpack_row adds the due time of each group that receives messages.
apply_rows()
-- Each of these flags says whether the hash of the same name has entries.
for _, flag in ipairs({ "moving", "rates", "doomed", "wide" }) do
  set_flag(shard, flag, redis.call("HLEN", prefix .. ":" .. flag) > 0)
end
for group, due in pairs(shard.due) do add_to_ready_set(group, due) end
if is_from_pack then
  redis.call("HSET", prefix .. ":move", sender, format_int(number))
  wake_worker(shard)
end
return { "ok" }

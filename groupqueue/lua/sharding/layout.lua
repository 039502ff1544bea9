-- layout: read the shard layout, optionally replacing it with a newer one.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] newer      string  layout to store if its version is higher, or ""; sharding/_routing.lua has the format
-- ARGV[2] if_unused  string  layout to store if the shard has no layout, workers or message history, or ""
-- Reply {the shard's layout, or ""}
-- Invariants: versions only increase. A shard with a layout has schema 2, which stops workers that do not
-- support sharding.
--
-- A layout is "<version> <shards>", or "<version> <shards> <previous shards> <phase>", as in "7 4 2 moving". Resharding
-- has the phases listing, moving and moved.
--@include open_shard
--@include read
--@include set_flag
local newer = ARGV[1]
local if_unused = ARGV[2]
local shard = open_shard(KEYS[1], { "meta", "stats", "prio", "paused", "workers" })
local prefix = shard.prefix
local meta_key = prefix .. ":meta"

local function parse_version(layout)
  return tonumber(string.match(layout, "^%d+") or "0")
end

-- Delete the state of the last migration. Keys other than `move` only remain if a failover lost its final steps.
local function clear_migration()
  for _, name in ipairs({ "move", "moving", "leaving", "parcel" }) do
    redis.call("UNLINK", prefix .. ":" .. name)
  end
  set_flag(shard, "moving", false)
end

-- Delete the shard's stop, pauses, rates and workers, which could be outdated if the shard is used again.
local function retire_shard()
  redis.call("HDEL", meta_key, "stopped", "topics")
  for _, name in ipairs({ "paused", "rates", "workers" }) do
    redis.call("DEL", prefix .. ":" .. name)
  end
end

local stored = read("GET", prefix .. ":layout") or ""
local has_data = shard.size.stats + shard.size.prio + shard.size.paused + shard.size.workers > 0
local is_unused = stored == "" and not has_data
local proposed = newer
if newer == "" and is_unused then proposed = if_unused end
if parse_version(proposed) <= parse_version(stored) then return { stored } end
redis.call("SET", prefix .. ":layout", proposed)

local shard_count = tonumber(string.match(proposed, " (%d+)"))
local phase = string.match(proposed, "%a+$")
-- Only the moving phase needs the state of the phase before it. After a failover, the state may instead be that of an
-- earlier resharding, whose groups were moving elsewhere.
local has_same_counts = string.match(stored, " %d+ %d+ ") == string.match(proposed, " %d+ %d+ ")
if phase ~= "moving" or not has_same_counts then clear_migration() end
if phase == "listing" or phase == "moving" then
  -- An unused shard has nothing to migrate, so skip its scan. However, if a durable queue has copied the shard's
  -- pauses and rates to its database, there may be `removed:` keys that must migrate; see record_control.
  if is_unused and redis.call("HEXISTS", meta_key, "mirrored") == 0 then
    redis.call("HSET", prefix .. ":move", "listed", LIST_COMPLETE)
  end
else
  local shard_number = tonumber(string.match(prefix, "(%d+)}$") or "0")
  if shard_number >= shard_count then retire_shard() end
end

local schema = redis.call("HGET", meta_key, "schema") or "1"
if schema == "1" then redis.call("HSET", meta_key, "schema", "2") end
return { proposed }

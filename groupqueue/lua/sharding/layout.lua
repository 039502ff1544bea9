-- layout: read the shard layout, optionally replacing it with a newer one.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] newer      string  layout to store if its version is higher, or ""; see check_layout in
--                            sharding/_routing.lua
-- ARGV[2] if_unused  string  layout to store if the shard has no layout, workers or message history, or ""
-- Reply {the shard's layout, or ""}
-- Invariants: versions only increase. A shard with a layout has schema 2, which stops workers that do not
-- support sharding.
--@include open_shard
--@include read
--@include set_flag
local proposed, if_unused = ARGV[1], ARGV[2]
local shard = open_shard(KEYS[1], { "meta", "stats", "prio", "paused", "workers" })
local key, size = shard.prefix .. ":layout", shard.size
local stored = read("GET", key) or ""
local function parse_version(layout) return tonumber(string.match(layout, "^%d+") or "0") end

local is_unused = stored == "" and size.stats + size.prio + size.paused + size.workers == 0
if proposed == "" and is_unused then proposed = if_unused end
if parse_version(proposed) <= parse_version(stored) then return { stored } end
redis.call("SET", key, proposed)
if not string.find(proposed, "moving$") then
  -- Keys other than `move` only remain if a failover lost the final steps.
  for _, name in ipairs({ "move", "moving", "leaving", "parcel" }) do
    redis.call("UNLINK", shard.prefix .. ":" .. name)
  end
  set_flag(shard, "moving", false)
end
if is_unused and string.find(proposed, "ing$") and redis.call("HEXISTS", shard.prefix .. ":meta", "mirrored") == 0 then
  redis.call("HSET", shard.prefix .. ":move", "listed", "complete")
end
local number, shards = string.match(shard.prefix, "(%d+)}$"), string.match(proposed, " (%d+)")
if tonumber(number or "0") >= tonumber(shards) and not string.find(proposed, "ing$") then
  -- The shard is retired. Clear its stop, pauses and rates, which could be outdated if it is reused.
  redis.call("HDEL", shard.prefix .. ":meta", "stopped", "topics")
  for _, name in ipairs({ "paused", "rates", "workers" }) do
    redis.call("DEL", shard.prefix .. ":" .. name)
  end
end
if (redis.call("HGET", shard.prefix .. ":meta", "schema") or "1") == "1" then
  redis.call("HSET", shard.prefix .. ":meta", "schema", "2")
end
return { proposed }

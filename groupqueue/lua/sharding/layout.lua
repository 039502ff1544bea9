-- layout: tell how many shards the queue has, and take on a newer layout.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] newer      string  a layout, see check_layout in sharding/_routing.lua,
--                            which counts if its version is higher; or ""
-- ARGV[2] if_unused  string  the layout for a shard that has none, no worker, and never had a message; or ""
-- Reply {the shard's layout, or ""}
-- Invariants: versions only grow; a shard with a layout has schema 2, which stops workers that know no shards.
--@include open_shard
--@include read
--@include set_flag
local shard = open_shard(KEYS[1], { "meta", "stats", "prio", "paused", "workers" })
local key, size = shard.prefix .. ":layout", shard.size
local stored, offered = read("GET", key) or "", ARGV[1]
local function version(layout) return tonumber(string.match(layout, "^%d+") or "0") end

local is_unused = stored == "" and size.stats + size.prio + size.paused + size.workers == 0
if offered == "" and is_unused then offered = ARGV[2] end
if version(offered) <= version(stored) then return { stored } end
redis.call("SET", key, offered)
if not string.find(offered, "moving$") then
  -- More than `move` is left only where a failover has lost the last steps.
  for _, name in ipairs({ "move", "moving", "leaving", "parcel" }) do redis.call("UNLINK", shard.prefix .. ":" .. name) end
  set_flag(shard, "moving", false)
end
if is_unused and string.find(offered, "ing$") then
  redis.call("HSET", shard.prefix .. ":move", "listed", "complete")
end
local number, shards = string.match(shard.prefix, "(%d+)}$"), string.match(offered, " (%d+)")
if tonumber(number or "0") >= tonumber(shards) and not string.find(offered, "ing$") then
  -- It is not used any more. If it is again, the queue may have been started meanwhile, or have another rate.
  redis.call("HDEL", shard.prefix .. ":meta", "stopped")
  for _, name in ipairs({ "paused", "rates", "workers" }) do redis.call("DEL", shard.prefix .. ":" .. name) end
end
if (redis.call("HGET", shard.prefix .. ":meta", "schema") or "1") == "1" then
  redis.call("HSET", shard.prefix .. ":meta", "schema", "2")
end
return { offered }

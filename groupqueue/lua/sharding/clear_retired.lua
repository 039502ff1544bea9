-- clear_retired: delete a page of the keys that were left on a retired shard.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] layout  string  the stored layout in which the shard is retired
-- ARGV[2] cursor  string  from the last reply; "" at first
-- Reply {cursor, or "" at the end}
-- Invariants: nothing is deleted under any other layout. The keys that move_status counts are deleted last, so an
-- interrupted run is detected. The scan restarts after a failover.
--@include read
--@include classify_key
--@include get_primary_id
local prefix, layout, cursor = KEYS[1], ARGV[1], ARGV[2]
local PRESERVED = { layout = true, meta = true, fence = true, clock = true, publisher = true }
local COUNTED = { prio = true, scheduled = true, dead = true }
if read("GET", prefix .. ":layout") ~= layout then return { "" } end

local primary = get_primary_id()
local position = string.match(cursor, "^" .. primary .. " (%d+)$") or "0"
local page = redis.call("SCAN", position, "MATCH", prefix .. ":*", "COUNT", "1000")
for _, key in ipairs(page[2]) do
  local name = string.sub(key, #prefix + 2)
  local key_type, _, family = classify_key(name)
  if key_type and not PRESERVED[family or name] and not COUNTED[name] then redis.call("UNLINK", key) end
end
if page[1] ~= "0" then return { primary .. " " .. page[1] } end
for name in pairs(COUNTED) do redis.call("UNLINK", prefix .. ":" .. name) end
return { "" }

-- clear_retired: delete a page of the keys that were left on a retired shard.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] layout  string  the stored layout in which the shard is retired
-- ARGV[2] cursor  string  from the last reply; "" at first
-- Reply {cursor, or "" at the end}
-- Invariants: nothing is deleted under any other layout. The keys that move_status counts are deleted last, so an
-- interrupted run is detected. The scan restarts after a failover.
--
-- A shard is retired when resharding has reduced the shard count, and the shard is no longer used.
--@include read
--@include classify_key
--@include get_primary_id
-- If the shard is used again, these keys keep its layout version and tokens increasing, and detect repeated calls.
local PRESERVED = { layout = true, meta = true, fence = true, clock = true, publisher = true }
local DELETED_LAST = { prio = true, scheduled = true, dead = true }

local prefix = KEYS[1]
local layout = ARGV[1]
local cursor = ARGV[2]
if read("GET", prefix .. ":layout") ~= layout then return { "" } end

local function should_delete_now(name)
  local known_key = classify_key(name)
  if not known_key then return false end -- Not one of groupqueue's keys.
  -- A key such as `publisher:<id>` is listed under its family, "publisher".
  return not PRESERVED[known_key.family or name] and not DELETED_LAST[name]
end

-- The cursor is "<primary id> <SCAN cursor>", because a SCAN cursor is only valid on the server that returned it.
local primary_id = get_primary_id()
local scan_cursor = string.match(cursor, "^" .. primary_id .. " (%d+)$") or "0"
local next_cursor, keys = unpack(redis.call("SCAN", scan_cursor, "MATCH", prefix .. ":*", "COUNT", "1000"))
for _, key in ipairs(keys) do
  local name = string.sub(key, #prefix + 2)
  if should_delete_now(name) then redis.call("UNLINK", key) end
end
if next_cursor ~= "0" then return { primary_id .. " " .. next_cursor } end
for name in pairs(DELETED_LAST) do redis.call("UNLINK", prefix .. ":" .. name) end
return { "" }

-- shrink_history: estimate the size of the history, and delete its oldest pages beyond a size.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] max_bytes  integer or ""  the size to keep; "" deletes nothing
-- Reply {entries deleted, estimated bytes left}
-- Invariants: at most 200 pages are deleted, so the caller repeats until no entries are.
--@include format_int
--@include try_read
--@include get_page_size
local MAX_DELETED_PAGES = 200

local max_bytes = tonumber(ARGV[1]) or math.huge
local key = KEYS[1] .. ":history"
local state_key = KEYS[1] .. ":history:state"
-- open_history would ignore a history that no worker has written to for a day.
local stored_size, other_state = string.match(try_read("GET", state_key) or "", "^(%d+)( .*)$")
if not stored_size or not try_read("ZCARD", key) then return { 0, 0 } end

local size = tonumber(stored_size)
local deleted = 0
local bytes_per_entry = 0
for _ = 1, MAX_DELETED_PAGES do
  local page = redis.call("ZRANGE", key, "0", "0")[1]
  if not page then break end
  local entries = math.max(1, (get_page_size(page)))
  bytes_per_entry = #page / entries
  if size * bytes_per_entry <= max_bytes then break end
  redis.call("ZREM", key, page)
  size = math.max(0, size - entries)
  deleted = deleted + entries
end
if deleted > 0 then redis.call("SET", state_key, format_int(size) .. other_state, "KEEPTTL") end
return { deleted, math.floor(size * bytes_per_entry) }

-- shrink_history: estimate the size of the history, and delete its oldest pages beyond a size.
-- FLAGS allow-oom
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] max_bytes  integer or ""  the size to keep; "" deletes nothing
-- Reply {entries deleted, estimated bytes left}
-- Invariants: at most 200 pages are deleted, so the caller repeats the call until it deletes nothing.
--@include format_int
--@include try_read
--@include get_page_size
local MAX_DELETED_PAGES = 200

local max_bytes = tonumber(ARGV[1]) or math.huge
local key = KEYS[1] .. ":history"
local state_key = KEYS[1] .. ":history:state"
-- The state starts with the number of entries. Read it directly, because open_history would ignore a history that no
-- worker has written to for a day.
local stored_count, other_state = string.match(try_read("GET", state_key) or "", "^(%d+)( .*)$")
if not stored_count or not try_read("ZCARD", key) then return { 0, 0 } end

local entries_left = tonumber(stored_count)
local deleted = 0
local bytes_per_entry = 0
for _ = 1, MAX_DELETED_PAGES do
  local oldest_page = redis.call("ZRANGE", key, "0", "0")[1]
  if not oldest_page then break end
  local page_entries = get_page_size(oldest_page)
  page_entries = math.max(1, page_entries) -- A corrupt page must not cause a division by zero.
  -- Estimate the size of the whole history from this page.
  bytes_per_entry = #oldest_page / page_entries
  if entries_left * bytes_per_entry <= max_bytes then break end
  redis.call("ZREM", key, oldest_page)
  entries_left = math.max(0, entries_left - page_entries)
  deleted = deleted + page_entries
end
if deleted > 0 then redis.call("SET", state_key, format_int(entries_left) .. other_state, "KEEPTTL") end
return { deleted, math.floor(entries_left * bytes_per_entry) }

-- move_history: add and delete pages of the history during resharding.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] limits  string  the source shard's "<count> <age in ms> <1 for the default codec>"; see open_history
-- then per page: score, page; an empty score deletes the page
-- Reply {"ok"}
-- Invariants: repeating a call changes nothing. Scores stay unique, because scans use them as cursors.
--@include init_shard
--@include format_int
--@include read
--@include open_history
--@include save_history
--@include get_page_size
local limits = ARGV[1]
local shard = init_shard(KEYS[1])
-- Raise an error if a key has the wrong type, for which open_history would only return nil.
read("ZCARD", shard.prefix .. ":history")
read("GET", shard.prefix .. ":history:state")
local history = open_history(shard) or open_history(shard, limits) -- Prefer this shard's own limits.

-- Add a page of entries at the first unused score from `score`, its time in µs. `history.size` counts entries.
local function add_page(page, score)
  while redis.call("ZCOUNT", history.key, format_int(score), format_int(score)) > 0 do score = score + 1 end
  local is_added = redis.call("ZADD", history.key, "NX", format_int(score), page) == 1
  if is_added then history.size = history.size + get_page_size(page) end
  history.last_score = math.max(history.last_score, score)
end

local function delete_page(page)
  local is_deleted = redis.call("ZREM", history.key, page) == 1
  if is_deleted then history.size = history.size - get_page_size(page) end
end

for offset = 2, #ARGV, 2 do
  local score = tonumber(ARGV[offset])
  local page = ARGV[offset + 1]
  if score then
    add_page(page, score)
  else
    delete_page(page)
  end
end
-- append_history merges the newest small pages, called the tail. Start a new tail to leave the moved pages out of it.
history.tail_size = 0
save_history(shard, history)
return { "ok" }

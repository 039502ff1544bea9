-- move_history: add and delete pages of the history during resharding.
-- FLAGS allow-oom
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] limits  string  the source shard's limits; see open_history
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
read("ZCARD", shard.prefix .. ":history")
read("GET", shard.prefix .. ":history:state")
local history = open_history(shard) or open_history(shard, limits)
for offset = 2, #ARGV, 2 do
  local score, page = tonumber(ARGV[offset]), ARGV[offset + 1]
  local size = get_page_size(page)
  if score then
    while redis.call("ZCOUNT", history.key, format_int(score), format_int(score)) > 0 do score = score + 1 end
    history.size = history.size + size * redis.call("ZADD", history.key, "NX", format_int(score), page)
    history.last_score = math.max(history.last_score, score)
  else
    history.size = history.size - size * redis.call("ZREM", history.key, page)
  end
end
history.tail_size = 0
save_history(shard, history)
return { "ok" }

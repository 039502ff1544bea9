-- drop_results: delete the results, progress and links of finished tasks.
-- FLAGS allow-oom
-- KEYS[1] prefix       routing key of the shard
-- ARGV[1] ids          string   space-separated ids from one reply of `scan_results`
-- ARGV[2] cutoff_ms    integer  keep the results of tasks that changed after this time
-- ARGV[3] is_eviction  0 | 1    whether to record that memory was short; see read_eviction
-- Reply {results deleted}
-- Invariants: each task is checked again, because it may have been redriven. Cancellations are kept.
--@include format_int
--@include read
--@include open_results
--@include read_finished_task
local ids = ARGV[1]
local cutoff_ms = tonumber(ARGV[2])
local is_eviction = ARGV[3] == "1"
local shard = open_results(KEYS[1])
read("HLEN", shard.prefix .. ":meta") -- Check the type before the first write.
local deleted = 0
for id in string.gmatch(ids, "%S+") do
  local task = read_finished_task(shard, id, cutoff_ms) -- nil if it may be unfinished, or changed after the cutoff.
  if task then
    redis.call("DEL", shard.prefix .. ":result:" .. id)
    if not task.has_cancellation then redis.call("DEL", shard.prefix .. ":task:" .. id) end
    deleted = deleted + 1
  end
end
if is_eviction and deleted > 0 then
  local age_ms = math.max(0, shard.now_ms - cutoff_ms)
  redis.call("HSET", shard.prefix .. ":meta", "evicted", format_int(shard.now_ms) .. " " .. format_int(age_ms))
end
return { deleted }

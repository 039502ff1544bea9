-- scan_results: find the results of finished tasks, one page per call.
-- FLAGS no-writes
-- KEYS[1] prefix     routing key of the shard
-- ARGV[1] cursor     string   from the last reply; "0" at first
-- ARGV[2] cutoff_ms  integer  ignore tasks that changed after this time
-- Reply {cursor, or "0" at the end, {{id, at_ms, outbox_id or ""}, …}}; see read_finished_task
--   at_ms      when the task last changed
--   outbox_id  a task that isn't known to have started; the caller must check that it isn't still in the outbox
-- Invariants: read-only. A call examines about 500 keys, and searches about 4 MB of messages.
--@include open_results
--@include read_finished_task
local PAGE_SIZE = "500"

local cursor = ARGV[1]
local cutoff_ms = tonumber(ARGV[2])
local shard = open_results(KEYS[1])
local next_cursor, keys = unpack(redis.call("SCAN", cursor, "MATCH", shard.prefix .. ":*", "COUNT", PAGE_SIZE))
local found = {}
for _, key in ipairs(keys) do
  local name = string.sub(key, #shard.prefix + 2)
  local family, id = string.match(name, "^(%l+):(%x+)$")
  -- A task with both keys is only reported for `result:<id>`.
  local is_link_or_progress = family == "task" and redis.call("EXISTS", shard.prefix .. ":result:" .. id) == 0
  if family == "result" or is_link_or_progress then
    local task = read_finished_task(shard, id, cutoff_ms)
    if task then table.insert(found, { id, task.at_ms, task.outbox_id or "" }) end
  end
end
return { next_cursor, found }

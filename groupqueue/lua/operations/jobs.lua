-- jobs: list bulk jobs, or read one job and the messages it is tracking.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] job     string  job id; "" for all jobs
-- ARGV[2] cursor  string  scan cursor for the messages; starts and ends at "0"
-- Reply {cursor, {{id, {field, value, …}}, …}, {message id, group, …}}
-- Invariants: read-only.
--@include open_shard
--@include read_hash
--@include flatten
--@include read
local job_id, cursor = ARGV[1], ARGV[2]
local shard = open_shard(KEYS[1], { "jobs" })
local prefix, page, rows = shard.prefix, { "0", {} }, {}
local ids = { job_id }
if job_id == "" then
  ids = redis.call("ZRANGE", prefix .. ":jobs", "0", "99")
else
  page = read("HSCAN", prefix .. ":followed:" .. job_id, cursor, "COUNT", "500")
end
for _, id in ipairs(ids) do
  if read("HLEN", prefix .. ":job:" .. id) > 0 then
    rows[#rows + 1] = { id, flatten(read_hash(prefix .. ":job:" .. id)) }
  end
end
return { page[1], rows, page[2] }

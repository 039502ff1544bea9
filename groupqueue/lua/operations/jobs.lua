-- jobs: list bulk jobs, or read one job and the messages it is tracking.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] job     string  job id; "" for all jobs
-- ARGV[2] cursor  string  scan cursor for the messages; starts and ends at "0"
-- ARGV[3] only_open 0 | 1  1 to list only the jobs that haven't ended
-- Reply {cursor, {{id, {field, value, …}}, …}, {message id, group, …}}
-- Invariants: read-only.
--@include open_shard
--@include read_hash
--@include flatten
--@include read
local job_id = ARGV[1]
local cursor = ARGV[2]
local only_open = ARGV[3] == "1"
local shard = open_shard(KEYS[1], { "jobs" })
local prefix = shard.prefix

-- Return {{id, {field, value, …}}, …} for the jobs that haven't expired.
local function read_jobs(ids)
  local rows = {}
  for _, id in ipairs(ids) do
    local job_key = prefix .. ":job:" .. id
    if read("HLEN", job_key) > 0 then table.insert(rows, { id, flatten(read_hash(job_key)) }) end
  end
  return rows
end

if job_id == "" then
  -- A job's score is 0 until it ends. `submit_job` keeps at most 100 jobs.
  local max_score = only_open and "0" or "+inf"
  local ids = redis.call("ZRANGE", prefix .. ":jobs", "-inf", max_score, "BYSCORE", "LIMIT", "0", "100")
  return { "0", read_jobs(ids), {} }
end
-- `followed:<job>` maps the id of each message that the job has resumed or redriven to its group.
local next_cursor, messages = unpack(read("HSCAN", prefix .. ":followed:" .. job_id, cursor, "COUNT", "500"))
return { next_cursor, read_jobs({ job_id }), messages }

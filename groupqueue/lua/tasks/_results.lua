-- Read stored task results.

--@define read_task_record
-- Return a task's record: its group, its message body and up to 100 status entries; see `record`.
--@include read
local function read_task_record(shard, id)
  return read("LRANGE", shard.prefix .. ":result:" .. id, "0", "101")
end

--@define format_start_entry
-- Return the RUNNING entry for a lease whose worker did not record one. A token is the claim's time in µs.
--@include format_int
--@include try_read
local function format_start_entry(shard, lease_name, token)
  local at_ms = math.min(shard.now_ms, math.floor(tonumber(token) / 1000))
  local worker = try_read("HGET", shard.prefix .. ":holders", lease_name) or "unknown"
  return token .. " RUNNING " .. format_int(at_ms) .. " " .. worker
end

-- Read stored task results.

--@define read_task_record
-- Return a task's record: its group, its message body and up to 100 status entries; see `record`.
--@include read
local function read_task_record(shard, id)
  return read("LRANGE", shard.prefix .. ":result:" .. id, "0", "101")
end

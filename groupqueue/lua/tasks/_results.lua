-- Read stored task results.

--@define read_task_record
-- recorded: what is written down of a task: its group, its message's body, and up to a hundred entries; see `record`.
--@include read
local function read_task_record(shard, id)
  return read("LRANGE", shard.prefix .. ":result:" .. id, "0", "101")
end

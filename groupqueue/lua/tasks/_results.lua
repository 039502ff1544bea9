-- Read stored task results.

--@define recorded
-- recorded: what is written down of a task: its group, its message's body, and up to a hundred entries; see `record`.
--@include read
local function recorded(shard, id)
  return read("LRANGE", shard.prefix .. ":result:" .. id, "0", "101")
end

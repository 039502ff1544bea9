-- result: read what was recorded of a task, and where its message is.
-- FLAGS no-writes
-- KEYS[1] prefix  routing key of the shard
-- ARGV[1] id      string   of the task's message
-- Reply {place, token of its group's lease or "", last error of the group's head or "", group, body, entry, …};
--   see `record`. The place is "head", "halted" (the same), "behind" or "gone"; "unknown" if nothing is known
-- Invariants: nothing is written. Where its place is in doubt, a message is looked for among the first thousand of
-- its group.
--@include open_shard
--@lazy check_id_route
--@include reset_read_budget
--@include try_read
--@include get_lease_name
--@include find_position
--@include read_task_record
local shard = open_shard(KEYS[1], { "paused", "errors", "scheduled:data" })
local prefix, id = shard.prefix, ARGV[1]
if shard.move then check_id_route(shard, id) end
reset_read_budget(shard)
local record = read_task_record(shard, id)
if #record == 0 then
  -- Before it runs, nothing is recorded of a message that is alone in its group, which has its id for a name.
  local element = try_read("LINDEX", prefix .. ":q:" .. id, 0)
    or string.sub(redis.call("HGET", prefix .. ":scheduled:data", id) or "", 43)
  if string.sub(element, 1, 32) ~= id then return { "unknown", "", "" } end
  record = { id, string.sub(element, 59) }
end

local function place_of(group)
  local head = string.sub(try_read("LINDEX", prefix .. ":q:" .. group, 0) or "", 1, 32)
  if head == id then
    local held = redis.call("HGET", prefix .. ":paused", group) or ""
    return string.sub(held, 1, 6) == "halted" and "halted" or "head"
  end
  -- One that has not failed waits if it was published after the head. Those before it may be done for.
  local has_failed = string.find(record[#record], "^%d+ FAILED ")
  if head ~= "" and ((id > head and not has_failed) or find_position(shard, group, id)) then return "behind" end
  return redis.call("HEXISTS", prefix .. ":scheduled:data", id) == 1 and "behind" or "gone"
end
local group = get_lease_name(shard, record[1], id)
local token, why = try_read("GET", prefix .. ":lock:" .. group), redis.call("HGET", prefix .. ":errors", group)
return { place_of(group), token or "", why or "", unpack(record) }

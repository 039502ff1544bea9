-- Store the topics that an operator has paused.

--@define read_topic_pauses
-- Return the `meta` field `topics`, which has "\n<topic>\t<ms>\t<user>\t<reason>" for each paused topic. Every shard
-- has a copy. The caller must first name `paused` in open_shard.
--@include has_flag
local function read_topic_pauses(shard)
  shard.topic_pauses = shard.topic_pauses
    or has_flag(shard, "topics") and redis.call("HGET", shard.prefix .. ":meta", "topics") or ""
  return shard.topic_pauses
end

--@define write_topic_pauses
--@include set_flag
local function write_topic_pauses(shard, text)
  if text == "" then
    redis.call("HDEL", shard.prefix .. ":meta", "topics")
  else
    redis.call("HSET", shard.prefix .. ":meta", "topics", text)
  end
  set_flag(shard, "topics", text ~= "")
  shard.topic_pauses = text
end

--@define find_topic_pause
-- Return a topic's line and its offset, or nil if the topic isn't paused.
--@include read_topic_pauses
local function find_topic_pause(shard, topic)
  local text = read_topic_pauses(shard)
  local offset = string.find(text, "\n" .. topic .. "\t", 1, true)
  return offset and string.match(text, "^\n[^\n]*", offset), offset
end

--@define add_topic_pauses
-- Add the lines of those topics that aren't paused yet.
--@include read_topic_pauses
--@include write_topic_pauses
--@include find_topic_pause
local function add_topic_pauses(shard, lines)
  for line, topic in string.gmatch(lines, "(\n([^\t]*)[^\n]*)") do
    if not find_topic_pause(shard, topic) then write_topic_pauses(shard, read_topic_pauses(shard) .. line) end
  end
end

--@define get_paused_topic
-- Return the topic whose pause has parked a group, given its entry in `unhandled`, or nil if it lacks a handler.
local function get_paused_topic(entry)
  return string.match(entry, "\npaused (.*)$")
end

--@define may_adopt
-- Return false if the first page of `unhandled` only has groups whose topic is still paused, so that a pause doesn't
-- make every heartbeat scan them all. Other groups among them resume when their parking ends.
--@include get_paused_topic
--@include find_topic_pause
local function may_adopt(shard)
  shard.topic_pauses = redis.call("HGET", shard.prefix .. ":meta", "topics")
  if not shard.topic_pauses then return true end
  local entries = redis.call("HSCAN", shard.prefix .. ":unhandled", "0", "COUNT", "100")[2]
  for index = 2, #entries, 2 do
    if not find_topic_pause(shard, get_paused_topic(entries[index]) or "") then return true end
  end
  return false
end

-- Store the topics that an operator has paused.

--@define read_topic_pauses
-- Return the `meta` field `topics`, which has "\n<topic>\t<ms>\t<user>\t<reason>" for each paused topic. Every shard
-- has a copy. The result is cached for the rest of the call. The caller must first name `paused` in open_shard.
--@include has_flag
local function read_topic_pauses(shard)
  if shard.topic_pauses then return shard.topic_pauses end
  local stored = has_flag(shard, "topics") and redis.call("HGET", shard.prefix .. ":meta", "topics")
  shard.topic_pauses = stored or ""
  return shard.topic_pauses
end

--@define write_topic_pauses
-- Replace the text that read_topic_pauses returns.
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
  if not offset then return nil end
  local line = string.match(text, "^\n[^\n]*", offset)
  return line, offset
end

--@define add_topic_pauses
-- Add `lines`, which have the format of read_topic_pauses. Skip any topic that is already paused.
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
-- The entry is "<ms> <topic>", followed by "\npaused <topic>" if the reason is a pause.
local function get_paused_topic(entry)
  return string.match(entry, "\npaused (.*)$")
end

--@define may_adopt
-- Return whether `adopt` may find a parked group to resume. This is false if the first page of `unhandled` only has
-- groups whose topic is still paused, so that a pause doesn't make every heartbeat scan all of its groups. A group on a
-- later page that could be adopted then waits until it is due again.
--@include get_paused_topic
--@include find_topic_pause
--@include each_pair
local function may_adopt(shard)
  -- Fill the cache of read_topic_pauses directly, because a heartbeat doesn't read the queue's flags.
  shard.topic_pauses = redis.call("HGET", shard.prefix .. ":meta", "topics")
  if not shard.topic_pauses then return true end
  local _, entries = unpack(redis.call("HSCAN", shard.prefix .. ":unhandled", "0", "COUNT", "100"))
  for _, entry in each_pair(entries) do
    local topic = get_paused_topic(entry)
    local is_still_paused = topic and find_topic_pause(shard, topic)
    if not is_still_paused then return true end
  end
  return false
end

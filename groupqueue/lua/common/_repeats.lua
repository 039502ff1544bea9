-- Detect repeated calls, so that a retry does not take effect twice.

--@define is_repeated
-- Return whether a call is a duplicate or arrived late. A publisher numbers its calls and sends one at a
-- time; an operator action has a unique id and the sequence number 1.
-- Also return the shard layout (see check_layout), which saves a command per publish.
--@include read
local function is_repeated(shard, publisher, sequence)
  local key = shard.prefix .. ":publisher:" .. publisher
  local last_sequence, layout = unpack(redis.call("MGET", key, shard.prefix .. ":layout"))
  last_sequence = last_sequence or read("GET", key) -- MGET does not report a wrong type.
  if not last_sequence then return false, layout end
  return tonumber(sequence) <= (tonumber(last_sequence) or 0), layout
end

--@define record_call
-- Record the sequence number of a call that took effect.
local PUBLISHER_TTL_MS = "600000" -- Much longer than a client's retry window.

local function record_call(shard, publisher, sequence)
  redis.call("SET", shard.prefix .. ":publisher:" .. publisher, sequence, "PX", PUBLISHER_TTL_MS)
end

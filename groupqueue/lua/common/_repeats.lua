-- Detect repeated calls, so that a retry does not take effect twice.

--@define is_repeated
-- is_repeated: tell a repeated or late call from a new one. Each publisher numbers its calls, and
-- makes one at a time. Each call of an operator has an id of its own, and the number 1.
-- Returns the shard's layout as well, see check_layout, for which a publish so needs no command of its own.
--@include read
local function is_repeated(shard, publisher, sequence)
  local key = shard.prefix .. ":publisher:" .. publisher
  local last, layout = unpack(redis.call("MGET", key, shard.prefix .. ":layout"))
  last = last or read("GET", key) -- MGET does not tell of another type
  return last and (tonumber(last) or 0) >= tonumber(sequence), layout
end

--@define record_call
-- record_call: remember the number of a publisher's call that took effect.
local PUBLISHER_KEPT_MS = "600000" -- far longer than a client repeats a call

local function record_call(shard, publisher, sequence)
  redis.call("SET", shard.prefix .. ":publisher:" .. publisher, sequence, "PX", PUBLISHER_KEPT_MS)
end

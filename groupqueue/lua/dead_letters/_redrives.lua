-- Remember redrives, so that the dead letters of a group return in their original order.
--
-- Messages leave a group from its front, so their original order is that in which they were first dead-lettered. A
-- message's `order` is that time in µs. Unlike an entry id, it outlasts a second failure, resharding and a restore.
--
-- `redriven:<id>` is "<number of redrives> <time of the first dead-lettering in ms> <order>". A message that was
-- redriven to the tail has given up its order, and earlier releases stored none. While a message is a dead letter, its
-- entry has that value instead. The key is also deleted if the message expires, is cancelled or is purged. So a
-- failure with neither an entry nor the key hasn't run again.

--@define parse_redriven
-- Return the three numbers in a value of `redriven:<id>`. Those that it lacks are nil.
local function parse_redriven(value)
  local count, first_ms, order = string.match(value or "", "^(%d+) (%d+) ?(%d*)$")
  if not count then return nil end
  if order == "" then return tonumber(count), tonumber(first_ms), nil end
  return tonumber(count), tonumber(first_ms), tonumber(order)
end

--@define save_redriven
-- Write `redriven:<id>`. `order` may be nil.
--@include format_int
local REDRIVEN_TTL_SECONDS = "2592000"

local function save_redriven(shard, id, count, first_ms, order)
  local value = format_int(count) .. " " .. format_int(first_ms)
  if order then value = value .. " " .. format_int(order) end
  redis.call("SET", shard.prefix .. ":redriven:" .. id, value, "EX", REDRIVEN_TTL_SECONDS)
end

--@define forget_redrives
-- Delete `redriven:<id>` for some messages that won't run, given their elements or ids.
local function forget_redrives(shard, elements)
  local keys = {}
  for index, element in ipairs(elements) do
    keys[index] = shard.prefix .. ":redriven:" .. string.sub(element, 1, ID_LENGTH)
  end
  if #keys > 0 then redis.call("DEL", unpack(keys)) end
end

--@define get_order
-- Return a dead letter's order. core/inspection/dead_letters.py has the same rules.
--@include parse_redriven
local function get_order(entry_id, fields)
  local _, first_ms, order = parse_redriven(fields.redriven)
  local stored = string.match(fields.order or "", "^%d+$")
  if order or stored then return order or tonumber(stored) end

  -- An earlier release wrote the entry. If it has moved since, only the millisecond is known.
  local died_ms = first_ms or string.match(fields.died or "", "^%d+$")
  if died_ms then return tonumber(died_ms) * 1000 + (fields.reason == "group" and 1 or 0) end
  local entry_ms, sequence = string.match(entry_id, "^(%d+)%-(%d+)$")
  return tonumber(entry_ms) * 1000 + math.min(tonumber(sequence), 999)
end

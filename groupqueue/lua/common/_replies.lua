-- Read the replies of Redis commands.

--@define each_pair
-- Iterate over a flat reply two items at a time: the fields and values of a hash, or the members and scores of a
-- sorted set. This costs a function call per pair, so use an index instead when publishing or claiming messages, and
-- in loops over thousands of pairs.
local function each_pair(reply)
  local index = -1
  return function()
    index = index + 2
    return reply[index], reply[index + 1]
  end
end

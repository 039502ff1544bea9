-- is_listed: return whether the field `listed` of `move` says that the scan for leaving groups has finished. It holds
-- a cursor, then "complete", "prepared <primary_id>" and "all"; see seal.lua.
local function is_listed(listed)
  return listed == "complete" or listed == "all" or string.find(listed or "", "^prepared ") ~= nil
end

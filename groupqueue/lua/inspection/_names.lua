-- Rank the group names that contain a search text.

--@define is_last_part
-- Return whether a name ends with the lowercase text, and no letter or digit precedes that: "17" is the last part of
-- "order-17", but not of "order-117". `rank_group` in core/inspection/name_matching.py applies the same rule.
local function is_last_part(text, name)
  local start = #name - #text + 1
  if start < 1 or string.lower(string.sub(name, start)) ~= text then return false end
  return string.find(string.sub(name, start - 1, start - 1), "%w") == nil
end

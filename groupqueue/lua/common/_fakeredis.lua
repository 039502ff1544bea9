-- Make fakeredis behave like a real server. Nothing in this file is sent to a real server.

--@define wide_integers
-- Lua converts the value of a %d to a C long. That has 64 bits on every supported server, but 32 bits on Windows,
-- which is too few for timestamps and tokens. Scripts can't use %.0f instead, because it is slower.
local string = string
if not pcall(function() assert(string.format("%d", 2 ^ 31) == "2147483648") end) then
  local format = string.format
  string = setmetatable({}, { __index = string })
  function string.format(pattern, ...)
    local values = { ... }
    local position = 0
    local function format_next(flags, conversion)
      if conversion == "%" then return "%" end
      position = position + 1
      local value = values[position]
      if conversion ~= "d" then return format("%" .. flags .. conversion, value) end
      local integer = math.modf(value) -- %d truncates, whereas %.0f rounds.
      if integer == 0 then integer = 0 end -- %d has no negative zero.
      return format("%" .. flags .. ".0f", integer)
    end
    return (string.gsub(pattern, "%%([%d.]*)(.)", format_next))
  end
end

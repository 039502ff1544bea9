"""Scripts must also work where Lua's C `long` has 32 bits, as in fakeredis on Windows."""

from __future__ import annotations

import re

import fakeredis
import redis

from groupqueue.transport import scripts
from tests.transport import lua_files

NARROW_FORMAT = """
local native = string
local string = setmetatable({}, { __index = native })
function string.format(pattern, ...)
  for _, value in ipairs({ ... }) do
    if native.find(pattern, "%%%d*d") and type(value) == "number" and math.abs(value) >= 2 ^ 31 then
      return "overflow"
    end
  end
  return native.format(pattern, ...)
end
"""
FORMATS = """return {
  string.format("%d", 1798124916123456),
  string.format("%d %d %d %d", -1798124916123, 2.9, -2.9, -0.5),
  string.format("%d.%03d", 1798124916123, 7),
  string.format("G%016d %013d", 1798124916123, "12"),
  string.format("%s %d%% %.3f %.17g", "%d", 2 ^ 53, 1798124916123.25, 0.1),
}"""


def test_fakeredis_formats_integers_as_a_real_server_does(redis_client: redis.Redis):
    body = scripts.load("ack").source.partition("\n")[2]
    preamble = scripts.load("ack", shebang=False).source.removesuffix(body)

    formatted = fakeredis.FakeRedis().eval(NARROW_FORMAT + preamble + FORMATS, 0)

    assert formatted == redis_client.eval(FORMATS, 0)


def test_no_script_parses_a_large_number_with_a_base():
    code = "\n".join(map(lua_files.read_code, lua_files.parts()))

    # With a base, tonumber() is limited to a C `long`. A "0x" prefix has no such limit.
    assert re.findall(r"tonumber\((.*), 16\)", code) == ["string.sub(hex_digits, -4)"]

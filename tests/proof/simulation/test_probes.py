"""Tests that a probe runs whenever its line could, and leaves the code's result alone."""

from __future__ import annotations

from typing import Any

import pytest
from lupa.lua51 import LuaRuntime

from proof.simulation import probes

PYTHON = """\
LIMIT = 1
def choose(value):
    if value == 0:
        return "zero"
    elif value == LIMIT:
        return (
            "one"
        )
    return "many"
"""
LUA = """\
local value = ...
if value == 0 then
  return "zero"
elseif value == 1 then
  local name =
    string.lower("ONE")
  return name
end
return "many"
"""


@pytest.mark.parametrize(
    ("value", "result", "lines"), [(0, "zero", {4}), (1, "one", {5, 7}), (2, "many", {5, 9})]
)
def test_python_probes(monkeypatch, value: int, result: str, lines: set[int]) -> None:
    monkeypatch.setattr(probes, "reached", set())
    source, added = probes.add_probes("a.py", PYTHON, {line: line for line in (1, 4, 5, 7, 9)})
    namespace: dict[str, Any] = {}
    exec(source, namespace)

    assert added == {4, 5, 7, 9}
    assert (namespace["choose"](value), probes.reached) == (result, lines)


@pytest.mark.parametrize(
    ("value", "result", "lines"), [(0, "zero", {3, 4}), (1, "one", {4, 6}), (2, "many", {4, 9})]
)
def test_lua_probes(tmp_path, value: int, result: str, lines: set[int]) -> None:
    source, _added = probes.add_probes("a.lua", LUA, {line: line for line in (3, 4, 6, 9)})
    logged: list[str] = []
    lua = LuaRuntime()
    lua.globals().redis = lua.table(log=lambda _level, text: logged.append(text))

    assert lua.execute(source, value) == result
    log = tmp_path / "log"
    log.write_text("\n".join(logged))
    assert probes.take_reached(log) == lines
    assert probes.take_reached(log) == set()

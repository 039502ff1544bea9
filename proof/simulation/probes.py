"""Find out which runs execute a mutant's statement, because no other run can kill the mutant.

A *probe* is a statement that reports its number. Probes are only added to a copy of the package.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Mapping
from pathlib import Path

from lupa.lua51 import LuaError, LuaRuntime

reached: set[int] = set()
"""The probes that Python code has executed."""

_PYTHON_PROBE = f"__import__('importlib').import_module('{__name__}').reached.add({{}})"
_LUA_PROBE = 'do redis.log(redis.LOG_WARNING, "probe {}") end '
_LOGGED_PROBE = re.compile(r"probe (\d+)")
# A statement in front of these would belong to the preceding block.
_LUA_CONTINUATION = re.compile(r"\s*(--|$|(else|elseif|end|until)\b)")


def add_probes(path: str, source: str, lines: Mapping[int, int]) -> tuple[str, set[int]]:
    """Put a probe before the statement of each line, given by the probe's number.

    Return the new source, and the probes that it has. Code that runs on import gets none.
    """
    add = _add_lua_probes if path.endswith(".lua") else _add_python_probes
    return add(source, lines)


def take_reached(redis_log: Path) -> set[int]:
    """Return the probes that have been executed since the last call."""
    numbers = reached | set(map(int, _LOGGED_PROBE.findall(redis_log.read_text())))
    reached.clear()
    redis_log.write_text("")
    return numbers


def _add_python_probes(source: str, lines: Mapping[int, int]) -> tuple[str, set[int]]:
    tree = ast.parse(source)
    functions = (ast.FunctionDef, ast.AsyncFunctionDef)
    blocks = [
        block
        for function in ast.walk(tree)
        if isinstance(function, functions)
        for node in ast.walk(function)
        for _name, block in ast.iter_fields(node)
        if isinstance(block, list) and block and isinstance(block[0], ast.stmt)
    ]
    statements = [(statement, block) for block in blocks for statement in block]
    added = set()
    for number, line in lines.items():
        around = [pair for pair in statements if pair[0].lineno <= line <= pair[0].end_lineno]
        if around:
            statement, block = max(around, key=lambda pair: pair[0].lineno)
            block.insert(block.index(statement), ast.parse(_PYTHON_PROBE.format(number)).body[0])
            added.add(number)
    return ast.unparse(tree), added


def _add_lua_probes(source: str, lines: Mapping[int, int]) -> tuple[str, set[int]]:
    original = source.splitlines()
    probed = list(original)
    added = set()
    for number, line in lines.items():
        max_indent = _get_indent(original[line - 1])
        for index in reversed(range(line)):
            text = original[index]
            if _LUA_CONTINUATION.match(text) or _get_indent(text) > max_indent:
                continue
            candidate = list(probed)
            candidate[index] = _LUA_PROBE.format(number) + probed[index]
            if _is_valid_lua("\n".join(candidate)):
                probed = candidate
                added.add(number)
                break
            max_indent = _get_indent(text)  # The line is in the middle of a statement.
    return "\n".join(probed) + "\n", added


def _get_indent(line: str) -> int:
    return len(line) - len(line.lstrip())


def _is_valid_lua(source: str) -> bool:
    try:
        LuaRuntime().compile(source)
    except LuaError:
        return False
    return True

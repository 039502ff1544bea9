"""Helpers to parse the Lua sources, their headers and their README."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import resources
from typing import NamedTuple
from unittest import mock

from groupqueue.transport import scripts

LUA = resources.files("groupqueue") / "lua"


class Header(NamedTuple):
    """The header comment of a script, which declares its interface."""

    title: str
    flags: str
    fixed: tuple[str, ...]
    """The names of ARGV[1], ARGV[2], …"""
    repeated: tuple[str, ...]
    """The names of the arguments that are repeated for each item."""
    text: str


@contextmanager
def override(files: dict[str, str]) -> Iterator[None]:
    """Make the loader use the given Lua files instead of the packaged ones."""
    _clear_caches()
    try:
        with mock.patch.object(scripts, "_read_files", return_value=files):
            yield
    finally:
        _clear_caches()


def _clear_caches() -> None:
    scripts._index.cache_clear()
    scripts.load.cache_clear()


def script_names() -> list[str]:
    """Return the names of the scripts."""
    return scripts.names()


def section_names() -> list[str]:
    """Return the names of the library sections."""
    return sorted(scripts._index().sections)


def parts() -> list[str]:
    """Return the names of all scripts, such as `claim`, and library sections, such as `@claim`."""
    return script_names() + [f"@{name}" for name in section_names()]


def read(part: str) -> str:
    """Return the text of a script or section."""
    index = scripts._index()
    return (index.sections[part[1:]] if part.startswith("@") else index.scripts[part]).text


def read_code(part: str) -> str:
    """Return the text of a script or section without its comments."""
    return re.sub(r"--[^\n]*", "", read(part))


def header(name: str) -> Header:
    """Parse the header of a script."""
    lines = []
    for line in read(name).splitlines():
        if not line.startswith("-- "):
            break
        lines.append(line.removeprefix("-- "))
    text = "\n".join(lines)
    numbered = re.findall(r"^ARGV\[(\d+)\] (\w+)", text, re.MULTILINE)
    assert [int(number) for number, _ in numbered] == list(range(1, len(numbered) + 1)), name
    flags = re.search(r"^FLAGS ?(.*)$", text, re.MULTILINE)
    return Header(
        title=lines[0],
        flags=flags[1] if flags else "missing",
        fixed=tuple(argument for _, argument in numbered),
        repeated=_repeated(text),
        text=text,
    )


def _repeated(text: str) -> tuple[str, ...]:
    """Return the argument names that follow `then per item:` in a script header."""
    match = re.search(r"^then per \w+:(.*)\n((?:  +\w+ .*\n)*)", text, re.MULTILINE)
    if match is None:
        return ()
    if on_line := match[1].split(";")[0].strip():
        return tuple(name.strip() for name in on_line.split(","))
    return tuple(line.split()[0] for line in match[2].splitlines())


def readme() -> str:
    """Return the text of lua/README.md."""
    return (LUA / "README.md").read_text("utf-8")


def table(heading: str) -> list[list[str]]:
    """Return the rows of the README table under a heading, with whitespace stripped."""
    section = readme().split(f"## {heading}\n", 1)[1].split("\n## ", 1)[0]
    rows = [line for line in section.splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in row.strip("|").split("|")] for row in rows[2:]]


def permissions() -> list[str]:
    """Return the command rules from the README's ACL example."""
    [rules] = re.findall(r"^ACL SETUSER .*?(\+.*)$", readme(), re.MULTILINE)
    return rules.split()


def get_commands(part: str) -> set[str]:
    """Return the Redis commands that appear as string literals in a script or section."""
    pattern = r'(?:redis\.p?call|read|read_key|try_read)\("(\w+)"'
    return set(re.findall(pattern, read_code(part)))


def commands() -> set[str]:
    """Return every command that a script sends."""
    text = "\n".join(map(read_code, parts()))
    sent = set().union(*map(get_commands, parts()))
    sizes = re.search(r"SIZE_COMMANDS = \{(.*?)\n\}", text, re.DOTALL)
    by_table = set(re.findall(r'= "([A-Z]+)"', sizes[1] if sizes else ""))
    return sent | by_table | set(re.findall(r'SIZE_COMMANDS\[\w+\] or "(\w+)"', text))


def counters() -> set[str]:
    """Return every counter that the scripts increment."""
    text = "\n".join(map(read_code, parts()))
    by_outcome = re.search(r"COUNTERS = \{(.*?)\}", text, re.DOTALL)
    named = set(re.findall(r'increment_stat\(shard, "(\w+)"', text))
    return named | set(re.findall(r'= "(\w+)"', by_outcome[1] if by_outcome else ""))


def own_keys(script: str) -> list[str]:
    """Return the shard-level keys that a script passes to `open_shard`."""
    match = re.search(r"open_shard\(KEYS\[1\], \{(.*?)\}\)", read(script), re.DOTALL)
    return re.findall(r'"([^"]+)"', match[1]) if match else []


def keys_in_code() -> set[str]:
    """Return every key used in the Lua code, in the README's notation."""
    names = {name for script in script_names() for name in own_keys(script)} - {"minute"}
    text = "\n".join(map(read_code, parts()))
    names |= set(re.findall(r'":(\w+(?::state|:logged|:lost)?)"', text)) - {"calls"}  # A suffix.
    names |= {f"{name}:" for name in re.findall(r'"(?::)?(\w+):"', text)}
    return {re.sub(r"^ready:\d?$", "ready:", name) for name in names}


def eviction_script_names() -> set[str]:
    """Return the names of the scripts that tests/tasks/test_eviction.py covers."""
    files = (resources.files("groupqueue") / "lua/eviction").iterdir()
    return {file.name.removesuffix(".lua") for file in files} & set(scripts.names())

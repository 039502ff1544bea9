"""Load Lua scripts, expand their includes and substitute their constants."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from functools import cache
from importlib import resources
from typing import NamedTuple

_FILE_NAME = re.compile(r"\w+\.lua")
# A pattern that starts with ^ or \b is tried at every position, which slows down a process's first
# call. These patterns match their first characters, and only then look behind.
_DIRECTIVE = r"--@(?<!.--@)"  # At the start of a line.
_DEFINE = re.compile(_DIRECTIVE + r"define (\w+)\n")
_CONST = re.compile(_DIRECTIVE + r"const (\w+) (\S+)$", re.MULTILINE)
_CONSTANT_NAME = re.compile(r"[A-Z](?<!\w.)[A-Z_]+\b")
_INVALID_DIRECTIVE = re.compile(_DIRECTIVE + r"(?!(?:include|lazy) \w+\n).*")
_INCLUDE = re.compile(_DIRECTIVE + r"(include|lazy) (\w+)\n")
_FLAGS = re.compile(r"^-- FLAGS ?([\w, -]*)$", re.MULTILINE)
_CHECKS = """--@include validate_publish
local fault = validate_publish()
if fault then return redis.error_reply("ARGUMENTS " .. fault) end
"""


@dataclass(frozen=True, slots=True)
class Script:
    """An assembled Lua script.

    Attributes:
        name: Name of the script, without its directory or extension.
        source: The source to send with EVAL.
        sha: The SHA1 digest to send with EVALSHA.
    """

    name: str
    source: str
    sha: str


@cache
def load(name: str, *, shebang: bool = True) -> Script:
    """Assemble the script `lua/<area>/<name>.lua`.

    Args:
        name: Name of the script, such as `"publish"`.
        shebang: Whether to add the `#!lua` line that declares the script's flags. fakeredis doesn't
            support it, and gets the `wide_integers` section in its place.

    Returns:
        The script with its includes expanded and its comments removed.

    Raises:
        FileNotFoundError: If there is no script with this name.
        ValueError: If the Lua files cannot be assembled.
    """
    script = _index().scripts.get(name)
    if script is None:
        raise FileNotFoundError(f"unknown Lua script {name!r}: no file lua/<area>/{name}.lua")
    flags = _FLAGS.search(script.text)
    if flags is None:
        raise ValueError(f"{script.file} has no FLAGS line in its header")
    source = _assemble(script)
    if shebang:
        source = f"#!lua flags={flags[1]}\n{source}" if flags[1] else f"#!lua\n{source}"
    else:
        source = _assemble(_index().sections["wide_integers"]) + source
    return Script(name, source, hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest())


def preload() -> None:
    """Read the Lua files, unless this process already has."""
    _index()


def exported() -> str:
    """Return the source of the `publish` script for use from other languages.

    It includes the argument validation that groupqueue otherwise performs in Python.
    """
    shebang, _, body = load("publish").source.partition("\n")
    return f"{shebang}\n{_assemble(_Source(__file__, _CHECKS))}{body}"


def names() -> list[str]:
    """Return the names of all scripts."""
    return sorted(_index().scripts)


class _Source(NamedTuple):
    file: str
    text: str


class _Index(NamedTuple):
    scripts: dict[str, _Source]
    sections: dict[str, _Source]
    constants: dict[str, _Source]


def _read_files() -> dict[str, str]:
    """Return the text of every Lua file, keyed by its path relative to `lua/`."""
    return {
        f"{area.name}/{file.name}": file.read_text("utf-8")
        for area in (resources.files("groupqueue") / "lua").iterdir()
        if area.is_dir()
        for file in area.iterdir()
        if _FILE_NAME.fullmatch(file.name)
    }


@cache
def _index() -> _Index:
    """Index all scripts by name, along with the sections and constants in the Lua library files."""
    index = _Index(scripts={}, sections={}, constants={})
    for file, text in sorted(_read_files().items()):
        stem = file.rpartition("/")[2].removesuffix(".lua")
        if not stem.startswith("_"):
            _register(index.scripts, "script", stem, _Source(file, text))
            continue
        preamble, *parts = _DEFINE.split(text)
        if _without_comments(preamble).strip():
            raise ValueError(f"{file} has code before its first --@define; move it into a section")
        for name, value in _CONST.findall(preamble):
            _register(index.constants, "constant", name, _Source(file, value))
        for name, body in zip(parts[::2], parts[1::2], strict=True):
            _register(index.sections, "section", name, _Source(file, body))
    return index


def _register(sources: dict[str, _Source], kind: str, name: str, source: _Source) -> None:
    if name in sources:
        raise ValueError(
            f"duplicate Lua {kind} {name!r} in {sources[name].file} and {source.file}; rename one"
        )
    sources[name] = source


def _assemble(source: _Source) -> str:
    code = _without_comments(_expand_includes(source, seen=set(), path=()))
    values = {name: constant.text for name, constant in _index().constants.items()}
    return _CONSTANT_NAME.sub(lambda match: values.get(match[0], match[0]), code)


def _expand_includes(source: _Source, *, seen: set[str], path: tuple[str, ...]) -> str:
    """Replace each include directive with the section that it names.

    Each section is only included once. Circular includes are an error.

    Redis evaluates all of a script's function definitions every time the script runs. With
    `--@lazy`, a section is only evaluated when its function is called. Anything that such a section
    includes is only visible inside that section.
    """
    if invalid := _INVALID_DIRECTIVE.search(source.text):
        raise ValueError(f"{source.file} has an invalid directive: {invalid[0]!r}")

    def replacement(match: re.Match[str]) -> str:
        kind, name = match.groups()
        if name in path:
            raise ValueError(f"circular include: {' → '.join((*path, name))}")
        if name in seen:
            return ""
        section = _index().sections.get(name)
        if section is None:
            raise ValueError(
                f"{source.file} includes unknown section {name!r}: no library has --@define {name}"
            )
        seen.add(name)
        if kind == "include":
            return _expand_includes(section, seen=seen, path=(*path, name))
        # Copy `seen`, because the rest of the script can't use what a lazy section includes.
        body = _expand_includes(section, seen=set(seen), path=(*path, name))
        return _wrap_lazy(name, body)

    return _INCLUDE.sub(replacement, source.text)


def _wrap_lazy(name: str, body: str) -> str:
    """Wrap a section in a function that defines and calls the section's function of that name."""
    inner = "".join(f"  {line}\n" for line in body.splitlines())
    return f"local function {name}(...)\n{inner}  return {name}(...)\nend\n"


def _without_comments(text: str) -> str:
    """Remove comments and blank lines, because Redis keeps each script's source in memory."""
    lines = (line for line in text.splitlines() if line.strip())
    return "\n".join(line for line in lines if not line.lstrip().startswith("--")) + "\n"

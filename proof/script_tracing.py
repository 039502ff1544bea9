"""Wrap the Lua scripts so that they record their calls on the server.

A traced script runs inside `trace.lua`, which writes the record atomically with the script's
effects. A server that loses its last writes therefore loses either both the record and the effects,
or neither.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from groupqueue.transport import scripts
from groupqueue.transport.scripts import Script

_WRAPPER = Path(__file__).with_name("trace.lua")
load_plain = scripts.load


def install() -> None:
    """Trace every script that this process sends from now on. Safe to call repeatedly.

    Read-only scripts and scripts sent to fakeredis are not traced.
    """
    scripts.load = load  # type: ignore[assignment]


@contextmanager
def tracing() -> Iterator[None]:
    """Trace scripts within the block."""
    previous = scripts.load
    install()
    try:
        yield
    finally:
        scripts.load = previous


def load(name: str, *, shebang: bool = True) -> Script:
    """Load a script like `scripts.load`, with tracing added."""
    plain = load_plain(name, shebang=shebang)
    return add_tracing(plain) if shebang else plain


@functools.cache
def add_tracing(plain: Script) -> Script:
    """Return a traced version of a script with the same name and flags."""
    first, _, body = plain.source.partition("\n")
    if "no-writes" in first:
        return plain
    source = f"{first}\n" + _render_wrapper(
        {"@NAME@": f'"{plain.name}"', "@BODY@": body.rstrip("\n")}
    )
    sha = hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
    return Script(plain.name, source, sha)


def history_key(prefix: str) -> str:
    """Return a shard's history key, such as `history:{orders:0}` for `gq:{orders:0}`."""
    return f"history:{prefix[prefix.index('{') :]}"


def _render_wrapper(parts: dict[str, str]) -> str:
    text = scripts._without_comments(_WRAPPER.read_text("utf-8"))
    for placeholder, part in parts.items():
        text = text.replace(placeholder, part)
    return text

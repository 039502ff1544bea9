"""Tell from a statement's text what it does."""

from __future__ import annotations

import functools
import re
from typing import NamedTuple

from proof.simulation.database import TABLES

_SETTING = re.compile(r"SET LOCAL [^;]*; ")
_LOCK_TIMEOUT = re.compile(r"(lock_timeout(?:', | = )')(\d+)(?=ms')")
_WRITE = re.compile(r'(INSERT) INTO "?(\w+)|(DELETE) +FROM "?(\w+)|(UPDATE) "?(\w+)"? SET')
_LOCKING = re.compile(r"\b(INSERT|UPDATE|DELETE|FOR SHARE)\b")
_TABLE = re.compile("|".join(TABLES.values()))
_SHORT_NAMES = {table: name for name, table in TABLES.items()}


class Statement(NamedTuple):
    query: str
    """The text to send, in which any lock timeout is 1 ms."""
    site: str
    """Its verb and table, such as "SELECT kept". With several writes, those of the last."""
    tables: frozenset[str]
    may_lock: bool
    is_flushed: bool
    """Whether its commit waits for the disk."""
    is_cacheable: bool
    """Whether its result only changes with the rows of `tables`."""
    lock_timeout_seconds: float | None


@functools.lru_cache(maxsize=4096)
def classify(query: str) -> Statement:
    """Describe a statement."""
    tables = [_SHORT_NAMES[table] for table in _TABLE.findall(query)]
    if "list_groups(" in query:  # The listing function.
        tables = ["outgoing", "kept", "state"]
    writes = _WRITE.findall(query)
    if writes:
        verb, table = filter(None, writes[-1])
        site = f"{verb} {_SHORT_NAMES.get(table, table)}"
    else:
        verb = _SETTING.sub("", query).split()[0].strip("(").replace("WITH", "SELECT")
        site = " ".join([verb, *tables[:1]])
    may_lock = bool(_LOCKING.search(query))
    lock_timeout_ms = _LOCK_TIMEOUT.search(query)
    return Statement(
        _LOCK_TIMEOUT.sub(r"\g<1>1", query),
        site,
        frozenset(tables),
        may_lock,
        is_flushed="synchronous_commit = off" not in query,
        is_cacheable=verb == "SELECT" and not may_lock and "pg_locks" not in query,
        lock_timeout_seconds=int(lock_timeout_ms[2]) / 1000 if lock_timeout_ms else None,
    )

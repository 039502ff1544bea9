"""Read what the database and a shard hold at one moment, without the product's help."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from groupqueue.core.messages import HEADER_LENGTH, ID_LENGTH, TIMESTAMP_LENGTH
from proof.simulation.database import NAME, TABLES, Database
from proof.simulation.shards import Primary

# ruff: noqa: S608 - only the tables' names are interpolated

_READ_SHARD = Path(__file__).with_name("stores.lua").read_text()
_READ_TABLES = (
    f"SELECT ARRAY(SELECT message_id FROM {TABLES['outgoing']} ORDER BY id),"
    " (SELECT json_agg(json_build_array(message_id, convert_from(group_name, 'UTF8'), place, id,"
    f" checked, changed_us) ORDER BY place) FROM {TABLES['kept']}),"
    f" ARRAY(SELECT message_id FROM {TABLES['inbox']}),"
    f" (SELECT number FROM {TABLES['checkpoint']}), (SELECT tokens FROM {TABLES['checkpoint']})"
)


class KeptRow(NamedTuple):
    id: str
    group: str
    position: int
    key: int
    checked: int
    changed_us: int


@dataclass(frozen=True)
class Tables:
    """The committed rows."""

    pending: Sequence[str] = ()
    kept: Sequence[KeptRow] = ()
    """In the order of their positions."""
    inbox: Sequence[str] = ()
    check_number: int = 0
    checkpoint_tokens: Mapping[str, str] = field(default_factory=dict)

    @property
    def ids(self) -> set[str]:
        """The ids that have a pending or a kept row."""
        return {*self.pending, *(row.id for row in self.kept)}

    def is_checked(self, row: KeptRow) -> bool:
        """Return whether the current check has marked or covered a row."""
        number, _, last_key = self.checkpoint_tokens.get("covered", "").partition(" ")
        is_covered = number == str(self.check_number) and row.key <= int(last_key)
        return row.checked == self.check_number if row.checked else is_covered


class Stored(NamedTuple):
    """A message in a shard, with everything about it that a restore must preserve."""

    id: str
    group: str
    body: str = ""
    tier: str = ""
    width: int = 0
    due_ms: int = 0
    """Only set while it's scheduled."""
    dead: Mapping[str, str] | None = None
    """The other fields of its dead letter, if it is one."""
    died_ms: int = 0
    failed_head: str = ""
    """Only set while it waits to be dead-lettered behind that message."""
    order: str = ""
    """Only set if it was redriven to the front."""
    expires_ms: int = 0
    dedup_keys: frozenset[tuple[str, str]] = frozenset()


@dataclass(frozen=True)
class Contents:
    """What one server has of a shard."""

    messages: Sequence[Stored] = ()
    """Each group's messages are in the order of delivery, followed by its dead letters."""
    positions: Mapping[str, int] = field(default_factory=dict)
    """By the ids that the shard has."""
    restoring: Sequence[str] = ()
    has_changes: bool = False
    checkpoint_tokens: str = ""
    layout: str = ""
    replaced_positions: Mapping[str, int] = field(default_factory=dict)
    """Those of `positions` that have replaced unusable ones."""


def read_tables(database: Database) -> Tables:
    """Return the rows of the simulated queue."""
    [(pending, kept, inbox, number, tokens)] = database.select_cached(_READ_TABLES)
    rows = [KeptRow(*row) for row in kept or ()]
    return Tables(pending, rows, inbox, number or 0, json.loads(tokens or "{}"))


def read_shard(primary: Primary, prefix: str) -> Contents:
    """Return the keys that groupqueue/lua/README.md describes."""
    keys = dict(sorted(_decode(primary.read("EVAL", _READ_SHARD, 0, f"{prefix}:"))))
    layout = keys.get("layout", "")
    tokens, _, tokens_layout = _to_dict(keys.get("meta")).get(f"tokens {NAME}", "").partition(" ")
    kept = _to_dict(keys.get(f"kept:{NAME}"))
    positions = {message_id: int(value.split()[0]) for message_id, value in kept.items()}
    replaced_ids = [message_id for message_id, value in kept.items() if re.match(r"0\d", value)]
    return Contents(
        messages=[_add_details(keys, message) for message in _list_messages(keys)],
        positions=positions,
        restoring=list(_to_dict(keys.get(f"restoring:{NAME}"))),
        has_changes=f"changes:{NAME}" in keys,
        checkpoint_tokens=tokens if tokens_layout == layout else "",
        layout=layout,
        replaced_positions={message_id: positions[message_id] for message_id in replaced_ids},
    )


def _list_messages(keys: Mapping[str, Any]) -> Iterator[Stored]:
    tiers = _to_dict(keys.get("prio"))
    widths = _to_dict(keys.get("wide"))
    cascades = _to_dict(keys.get("doomed"))
    for name, elements in keys.items():
        if name.startswith("q:"):
            queue = name.removeprefix("q:")
            group, _, _subgroup = queue.partition("\xff")
            width = int(widths.get(group, 0))
            cascade_count, failed_head = cascades.get(queue, "0 -").split()
            for index, element in enumerate(elements):
                head = failed_head if index < int(cascade_count) else ""
                yield _parse(element, group, tiers.get(queue, ""), width=width, failed_head=head)

    scheduled = _to_dict(keys.get("scheduled:data"))
    for message_id, due_ms in _to_dict(keys.get("scheduled")).items():
        data = scheduled[message_id]  # "M", the tier, the width, the group's length and so on.
        tier, width, end = data[1], int(data[2:6]), 10 + int(data[6:10])
        yield _parse(data[end:], data[10:end], tier, width=width, due_ms=int(float(due_ms)))

    for entry, values in keys.get("dead", ()):
        fields = _to_dict(values)
        # Only a restored or moved entry needs the field.
        died_ms = int(fields.pop("died", entry.partition("-")[0]))
        element, group, tier = (fields.pop(name) for name in ("element", "group", "tier"))
        yield _parse(element, group, tier, dead=fields, died_ms=died_ms)


def _parse(element: str, group: str, tier: str, **details: Any) -> Stored:
    expiry = element[ID_LENGTH + TIMESTAMP_LENGTH : HEADER_LENGTH]  # Rows lack the publish time.
    body = element[HEADER_LENGTH:]
    return Stored(element[:ID_LENGTH], group, body, tier, expires_ms=int(expiry), **details)


def _add_details(keys: Mapping[str, Any], message: Stored) -> Stored:
    redriven = keys.get(f"redriven:{message.id}", "").split()
    has_order = len(redriven) == 3 and message.dead is None
    dedup_keys = frozenset(
        (name.partition("\xff")[0], value)  # In a sharded queue, the group follows.
        for name, value in keys.items()
        if name.startswith("dedup:") and value.startswith(message.id)
    )
    return message._replace(order=redriven[-1] if has_order else "", dedup_keys=dedup_keys)


def _decode(value: Any) -> Any:
    return value.decode("latin-1") if isinstance(value, bytes) else list(map(_decode, value))


def _to_dict(flat: Sequence[str] | None) -> dict[str, str]:
    return dict(zip(flat[::2], flat[1::2], strict=True)) if flat else {}

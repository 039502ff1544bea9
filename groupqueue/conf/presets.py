"""The sets of defaults that a queue can select with PRESET."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from groupqueue.common import compat

PRESETS: Mapping[str, Mapping[str, Any]] = {
    "production": {
        "EMBEDDED_REQUIRES_DEBUG": True,
        "OUTBOX": True,
        "DURABLE": True,
        "DEFAULT_PRIORITY": 2,
        "MAX_ATTEMPTS": 12,
        "TRANSIENT_RETRY_FOR": "1h",
        "ON_EXHAUSTED": "halt_named",
        "OVERLAP": "skip",
        "HANDLER_TIMEOUT": "10m",
        "HISTORY": {"count": 100_000, "age": "7d"},
        "EVICT_RESULTS": True,
    },
}
"""A released preset never changes. To recommend other values, add a preset with another name."""


class Preset(NamedTuple):
    """The part of a preset that applies to one queue. It's empty if the queue has no preset."""

    name: str = ""
    keys: frozenset[str] = frozenset()

    def get_values(self) -> dict[str, Any]:
        """Return the settings that the preset supplies."""
        return {key: PRESETS[self.name][key] for key in self.keys}

    def describe_origin(self, key: str) -> str:
        """Return a note for an error about a setting, or "" if the preset didn't supply it."""
        return f" (set by PRESET {self.name!r})" if key in self.keys else ""


def resolve_preset(options: Mapping[str, Any]) -> Preset:
    """Return a queue's preset, without the keys that its own options replace or contradict."""
    name = options.get("PRESET")
    if not isinstance(name, str) or name not in PRESETS:
        return Preset()  # The schema reports an invalid name.
    renames = compat.RENAMES["GROUPQUEUE"]
    replaced = {renames.get(key, key) for key in options}
    if options.get("RETRY_FOR") is not None:
        replaced.add("MAX_ATTEMPTS")
        # Otherwise "retry for a day" would give up after an hour of an outage.
        replaced.add("TRANSIENT_RETRY_FOR")
    if "OUTBOX" in options and not options["OUTBOX"]:
        replaced.add("DURABLE")
    return Preset(name, frozenset(PRESETS[name].keys() - replaced))

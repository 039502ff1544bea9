"""Find the module-level names through which the product refers to an object."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any, NamedTuple, get_origin


class Global(NamedTuple):
    """A name in one of the product's modules."""

    module: str
    namespace: dict[str, Any]
    name: str
    value: Any


def list_globals() -> Iterator[Global]:
    """Yield the names of all of the product's modules that have been imported."""
    for module_name, module in sorted(sys.modules.items()):
        if module_name.partition(".")[0] == "groupqueue":
            for name, value in list(vars(module).items()):
                yield Global(module_name, vars(module), name, value)


def replace_everywhere(original: object, replacement: object) -> None:
    """Replace an object, and any generic alias of it, for the product only."""
    found = [
        entry
        for entry in list_globals()
        if entry.value is original or get_origin(entry.value) is original
    ]
    assert found, f"the product no longer uses {original!r}"
    for entry in found:
        entry.namespace[entry.name] = replacement

"""Export names from a package without importing their modules until they are used."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import Any

from groupqueue.common.compat import RENAMES


def export_lazily(namespace: dict[str, Any], modules: Mapping[str, str]) -> None:
    """Add `__getattr__`, `__dir__` and `__all__` to a package, including its names' old spellings.

    Args:
        namespace: The package's `globals()`.
        modules: Maps module paths, relative to the package, to names separated by spaces.
    """
    package = namespace["__name__"]
    sources = {name: module for module, names in modules.items() for name in names.split()}
    renames = RENAMES.get(package, {})

    def get_attribute(name: str) -> Any:
        name = renames.get(name, name)
        if name not in sources:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        module = importlib.import_module(f"{package}.{sources[name]}")
        namespace[name] = module if name == sources[name] else getattr(module, name)
        return namespace[name]

    namespace["__all__"] = [*sorted(sources), *renames]
    namespace["__getattr__"] = get_attribute
    namespace["__dir__"] = lambda: sorted({*namespace, *namespace["__all__"]})

"""Read the signatures of a project's functions."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

_OPTIONS: dict[str, Any] = {}
if sys.version_info >= (3, 14):
    from annotationlib import Format

    _OPTIONS["annotation_format"] = Format.FORWARDREF


def get_signature(
    function: Callable[..., Any], *, follow_wrapped: bool = True
) -> inspect.Signature:
    """Like `inspect.signature()`, but allow annotations that are imported under TYPE_CHECKING."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, **_OPTIONS)


get_cached_signature = functools.lru_cache(maxsize=1024)(get_signature)


def is_decorated(function: Callable[..., Any]) -> bool:
    """Return whether a function is a wrapper, whose arguments may differ from its signature."""
    return hasattr(function, "__wrapped__")

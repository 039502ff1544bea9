"""A pytest plugin that shows a dependency's own warnings, which would otherwise be errors.

A warning is a dependency's own if Python attributes it to an installed package, and one of these
is true:

- The package was being imported.
- None of our code had called it, as in a pytest plugin.
- It is a plain deprecation, which Python attributes to the user of the deprecated feature.

Any other warning may be about the way in which our code has called the package.
"""

from __future__ import annotations

import pkgutil
import re
import site
import sys
import threading
from collections.abc import Generator
from types import FrameType

import pytest

OUR_PACKAGES = {"benchmarks", "demo", "groupqueue", "proof", "scripts", "support", "tests"}
# Subclasses, such as Django's, also report deprecated settings and templates.
PLAIN_DEPRECATIONS = (DeprecationWarning, PendingDeprecationWarning)
# Leaks and errors in threads are reported later, when the stack no longer shows their cause.
DELAYED_WARNINGS = (ResourceWarning, pytest.PytestWarning)


class _MatchByStack(type):
    def __subclasscheck__(cls, category: type) -> bool:
        return category is cls or _is_unprovoked(category, sys._getframe(1))


class UnprovokedWarning(Warning, metaclass=_MatchByStack):
    """A category for filters, which matches a warning if none of our calls can have caused it."""


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Generator[None, None, None]:
    """Add the filter before the settings and `conftest.py` import any dependency."""
    installed = {module.name for module in pkgutil.iter_modules(site.getsitepackages())}
    names = "|".join(map(re.escape, sorted(installed - OUR_PACKAGES)))
    # The compiler's warnings have a path instead of a module's name.
    modules = rf"({names})(\.|$)|.*site-packages"
    # Later filters take precedence, so those that ignore a warning must follow this one.
    filters = early_config.getini("filterwarnings")
    filters.insert(filters.index("error") + 1, f"always::{__name__}.UnprovokedWarning:{modules}")
    return (yield)


def _is_unprovoked(category: type, issuer: FrameType) -> bool:
    if issubclass(category, DELAYED_WARNINGS):
        return False
    frame: FrameType | None = issuer
    while frame:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith("importlib._bootstrap"):
            return True
        if module.partition(".")[0] in OUR_PACKAGES:
            return frame is not issuer and category in PLAIN_DEPRECATIONS
        frame = frame.f_back
    if category in PLAIN_DEPRECATIONS:
        return True
    # Another thread may be running our call, and an event loop may report our coroutine.
    is_main_thread = threading.current_thread() is threading.main_thread()
    return is_main_thread and not issubclass(category, RuntimeWarning)

"""Copy Django's per-thread state to other threads."""

from __future__ import annotations

import decimal
from collections.abc import Callable
from typing import Any, ClassVar, TypeVar

from django import urls
from django.utils import timezone, translation

T = TypeVar("T")


class ThreadState:
    """A snapshot of the script prefix, URLconf, language, time zone and decimal context.

    Copying the context variables isn't enough, because Django stores its state in asgiref locals,
    which only the thread that set them can see.
    """

    startup: ClassVar[ThreadState | None] = None
    """The state of the main thread, in a worker process."""

    def __init__(self) -> None:
        self._prefix = urls.get_script_prefix()
        self._urlconf = urls.get_urlconf()
        self._language = translation.get_language()
        self._zone = timezone.get_current_timezone()
        self._decimal_context = decimal.getcontext().copy()

    def activate(self) -> None:
        """Apply the state to the current thread and context."""
        urls.set_script_prefix(self._prefix)
        urls.set_urlconf(self._urlconf)
        if translation.get_language() != self._language:
            if self._language is None:
                translation.deactivate_all()
            else:
                translation.activate(self._language)
        if timezone.get_current_timezone() != self._zone:
            timezone.activate(self._zone)
        decimal.setcontext(self._decimal_context.copy())

    def run(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Activate the state, then call a function."""
        self.activate()
        return function(*args, **kwargs)


def activate_startup_state() -> None:
    """Give a new thread the state of the main thread. Do nothing outside a worker process."""
    if ThreadState.startup:
        ThreadState.startup.activate()

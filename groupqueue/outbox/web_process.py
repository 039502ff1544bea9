"""Detect whether this process is a web server that can run a background thread."""

from __future__ import annotations

import os
import sys

from groupqueue.common import key_prefix_for_tests

_HANDLER_MODULES = ("django.core.handlers.asgi", "django.core.handlers.wsgi")

_server_pid = 0
"""The process that has served a request. Unlike a flag, this doesn't apply to a forked child."""


def is_serving() -> bool:
    """Return whether this process has served a request outside tests, and can run threads."""
    return _server_pid == os.getpid()


def note_request(sender: object, **_: object) -> None:
    """Receive `request_started`."""
    global _server_pid  # noqa: PLW0603 - per-process state
    if is_serving():
        return
    is_test = key_prefix_for_tests.current() or key_prefix_for_tests.is_django_test_run()
    # Without `enable-threads`, uWSGI before 2.0.27 suspends all threads between requests.
    has_threads = getattr(sys.modules.get("uwsgi"), "has_threads", True)
    if has_threads and not is_test and _is_server_handler(sender):
        _server_pid = os.getpid()


def _is_server_handler(sender: object) -> bool:
    """Rule out Django's test client, which shells, commands and tasks also use."""
    # Compare the names, because a process only needs one of the two modules.
    bases = sender.__mro__ if isinstance(sender, type) else ()
    return any(base.__module__ in _HANDLER_MODULES for base in bases)

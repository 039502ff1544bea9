"""Keep a process that a handler forks from acting for its parent."""

from __future__ import annotations

import contextlib
import os
import sys
from typing import NoReturn

from django.db import connections

from groupqueue.core.text_formatting import format_traceback

_inherited: list[object] = []
"""The parent's driver connections. Some drivers end the session when they are garbage collected."""


def exit_fork(error: BaseException | None) -> NoReturn:
    """Exit a process forked by a handler, without running the parent's cleanup.

    Otherwise, a forked process that returned from the handler would end the parent's transaction,
    and settle and claim messages under the worker's id.
    """
    # Choose the exit code as Python does. For example, sys.exit("text") prints the text.
    code: object = 0
    if isinstance(error, SystemExit):
        code = 0 if error.code is None else error.code
    elif error is not None:
        sys.stderr.write(format_traceback(error))
        code = 1
    if not isinstance(code, int):
        sys.stderr.write(f"{code}\n")
        code = 1
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


def detach_transactions() -> None:
    """In a forked child, make the open `atomic()` blocks end without a commit or rollback."""
    for connection in connections.all(initialized_only=True):
        if connection.in_atomic_block:
            _inherited.append(connection.connection)
            connection.connection = None
            connection.closed_in_transaction = True

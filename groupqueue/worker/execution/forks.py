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
    # Report the error and choose the exit code as Python does.
    if error is None:
        code = 0
    elif not isinstance(error, SystemExit):
        sys.stderr.write(format_traceback(error))
        code = 1
    elif error.code is None:
        code = 0
    elif isinstance(error.code, int):
        code = error.code
    else:  # As in sys.exit("text").
        sys.stderr.write(f"{error.code}\n")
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

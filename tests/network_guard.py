"""Refuse connections and name lookups that the tests didn't set up, before anything is sent.

A refusal looks like an outage to the code under test, so it is also recorded in a file, which fails
the current test. Drivers that connect from C, such as libpq, aren't covered.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import os
import socket
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from support.servers import ExternalServer, is_reserved

RECORD_ENV_VAR = "GROUPQUEUE_TEST_REFUSALS"
LOOPBACK = ("127.0.0.1", "::1", "localhost")
SOCKET_DIRECTORY = os.path.realpath(tempfile.gettempdir())
POSTGRESQL_HOST = urlsplit(os.environ.get("GROUPQUEUE_TEST_POSTGRESQL", "")).hostname


class Refused(PermissionError):
    """An address that no test has set up."""


@functools.cache
def install() -> None:
    """Guard this process and its forks."""
    # Audit hooks are too late: `connect` resolves a host name before it raises its event.
    for name in ("connect", "connect_ex"):
        setattr(socket.socket, name, guard(getattr(socket.socket, name), check_connection))
    for name in ("getaddrinfo", "gethostbyname", "gethostbyname_ex"):
        setattr(socket, name, guard(getattr(socket, name), _check_lookup))
    socket.gethostbyaddr = guard(socket.gethostbyaddr, _check_reverse_lookup)


def take_refusals() -> list[str]:
    """Return and forget the addresses that this process and its subprocesses were refused."""
    path = Path(os.environ[RECORD_ENV_VAR])
    if not path.exists():
        return []
    refusals = path.read_text().splitlines()
    path.unlink()
    return list(dict.fromkeys(refusals))


def guard(function: Callable[..., Any], check: Callable[..., None]) -> Callable[..., Any]:
    """Return a function that passes its arguments to `check` first."""

    @functools.wraps(function)
    def guarded(*arguments: Any, **options: Any) -> Any:
        check(*arguments, **options)
        return function(*arguments, **options)

    return guarded


def check_connection(client: socket.socket, address: Any) -> None:
    """Allow only reserved loopback ports, and Unix sockets in the temporary directory."""
    if client.family == getattr(socket, "AF_UNIX", None):
        if not os.path.realpath(os.fsdecode(address)).startswith(SOCKET_DIRECTORY):
            _refuse(address)
    elif address[0] not in LOOPBACK or not _is_known_port(address[1]):
        _refuse(f"{address[0]}:{address[1]}")


def _is_known_port(port: int) -> bool:
    return port == ExternalServer().port or is_reserved(port) or _is_socket_pair()


def _is_socket_pair() -> bool:
    """Return whether `socketpair()` is connecting. Windows implements it with a loopback port."""
    return any(
        frame.f_globals is vars(socket) and frame.f_code.co_name.endswith("socketpair")
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


def _check_lookup(host: str | bytes | None, *_: object, **__: object) -> None:
    if host and (name := os.fsdecode(host)) not in (*LOOPBACK, POSTGRESQL_HOST):
        try:
            ipaddress.ip_address(name)  # This needs no name server.
        except ValueError:
            _refuse(name)


def _check_reverse_lookup(host: str) -> None:
    if host == socket.gethostname():  # `getfqdn()` then returns it unchanged.
        raise socket.herror(1, "Unknown host")
    if host not in LOOPBACK:
        _refuse(host)


def _refuse(address: object) -> None:
    with contextlib.suppress(KeyError, OSError), open(os.environ[RECORD_ENV_VAR], "a") as record:
        record.write(f"{address}\n")
    raise Refused(f"no test has set up {address}; use free_port(), or fake the lookup")

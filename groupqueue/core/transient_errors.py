"""Recognize transient errors, such as timeouts and lost connections to other services.

Third-party exceptions are matched by name so that their packages don't need to be imported.
"""

from __future__ import annotations

import contextlib
import errno

from groupqueue.core.database_errors import SCHEMA_ERRORS, ErrorKind, classify
from groupqueue.core.exception_chains import get_cause, get_members
from groupqueue.exceptions import HandlerTimeout

# The PEP 249 exceptions that database drivers and Django raise for a lost connection.
_TRANSIENT_NAMES = frozenset({"OperationalError", "InterfaceError"})
_TRANSIENT_PATHS = frozenset(
    {
        "aiohttp.client_exceptions.ClientConnectionError",
        "asyncio.exceptions.IncompleteReadError",
        "botocore.exceptions.ConnectionError",
        "botocore.exceptions.HTTPClientError",
        "builtins.ConnectionError",
        "builtins.TimeoutError",
        "groupqueue.exceptions.ServerUnavailable",
        "http.client.IncompleteRead",
        "httpcore.NetworkError",
        "httpcore.ProxyError",
        "httpcore.RemoteProtocolError",
        "httpcore.TimeoutException",
        "httpx.NetworkError",
        "httpx.ProxyError",
        "httpx.RemoteProtocolError",
        "httpx.TimeoutException",
        "redis.exceptions.ClusterDownError",
        "redis.exceptions.ConnectionError",
        "redis.exceptions.ReadOnlyError",  # Raised by a demoted primary.
        "redis.exceptions.TimeoutError",
        "requests.exceptions.ChunkedEncodingError",
        "requests.exceptions.ConnectionError",
        "requests.exceptions.Timeout",
        "smtplib.SMTPConnectError",
        "smtplib.SMTPServerDisconnected",
        "socket.gaierror",
        "socket.herror",
        "ssl.SSLError",
        "urllib.error.URLError",
        "urllib3.exceptions.ConnectTimeoutError",
        "urllib3.exceptions.MaxRetryError",
        "urllib3.exceptions.ProtocolError",
        "urllib3.exceptions.ProxyError",
        "urllib3.exceptions.SSLError",
        "urllib3.exceptions.TimeoutError",
        "valkey.exceptions.ClusterDownError",
        "valkey.exceptions.ConnectionError",
        "valkey.exceptions.ReadOnlyError",  # Raised by a demoted primary.
        "valkey.exceptions.TimeoutError",
    }
)
# HTTPError subclasses URLError, but means that the server did respond.
_EXCLUDED_PATHS = frozenset({"urllib.error.HTTPError"})
_UNREACHABLE_ERRNOS = frozenset(
    {errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETRESET, errno.ENETUNREACH}
)


def is_outage(
    error: BaseException,
    extra_classes: tuple[type[BaseException], ...] = (),
    *,
    is_migrating: bool = False,
) -> bool:
    """Return whether an error, or its cause, is transient or an instance of `extra_classes`.

    An exception group is transient if all of its members are. A missing table, column or value
    is transient if `is_migrating` is true.
    """
    pending, groups, has_transient = [error], set(), False
    while pending:
        current, chain = pending.pop(), set()
        while not (verdict := _is_transient(current, extra_classes, is_migrating=is_migrating)):
            if members := get_members(current):
                if id(current) not in groups:
                    groups.add(id(current))
                    pending += members
                break
            chain.add(id(current))
            cause = get_cause(current)
            if verdict is False or cause is None or id(cause) in chain:
                return False
            current = cause
        has_transient |= bool(verdict)
    return has_transient


def _is_transient(
    error: BaseException, extra_classes: tuple[type[BaseException], ...], *, is_migrating: bool
) -> bool | None:
    """Return whether an error is transient, or None if that depends on its cause or members."""
    if issubclass(type(error), (HandlerTimeout, *extra_classes)):
        return not issubclass(type(error), HandlerTimeout)
    if kind := classify(error):
        is_permanent = kind is ErrorKind.PERMANENT or (kind in SCHEMA_ERRORS and not is_migrating)
        return None if is_permanent else True  # `extra_classes` may list the driver's class.
    with contextlib.suppress(Exception):  # `errno` can be any object.
        if isinstance(error, OSError) and error.errno in _UNREACHABLE_ERRNOS:
            return True
    for base in type(error).__mro__:
        path = f"{base.__module__}.{base.__qualname__}"
        if path in _EXCLUDED_PATHS:
            return False
        if path in _TRANSIENT_PATHS or base.__name__ in _TRANSIENT_NAMES:
            return True
    return None

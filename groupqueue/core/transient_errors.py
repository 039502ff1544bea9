"""Recognize transient errors, such as timeouts and lost connections to other services.

Most clients need no entry here: their exception leads to Python's own error for the socket, either
as its cause or because the client *wrapped* that error. The names below are for the errors that
lead nowhere, such as a connection that was closed cleanly, or an exception that a mock raises.
Matching by name means that their packages don't need to be imported.
"""

from __future__ import annotations

import contextlib
import errno
import re
from collections.abc import Callable
from itertools import dropwhile
from types import FrameType

from groupqueue.core.database_errors import SCHEMA_ERRORS, ErrorKind, classify
from groupqueue.core.exception_chains import (
    get_cause,
    get_context,
    get_frames,
    get_members,
    get_message,
)
from groupqueue.exceptions import HandlerTimeout

# These match in any package.
_TRANSIENT_NAMES = frozenset(
    {
        # PEP 249, which database drivers and Django follow.
        "InterfaceError",
        "OperationalError",
        # httpx, httpcore and their forks.
        "PoolTimeout",
        "ProxyError",
        "RemoteProtocolError",
    }
)
_TRANSIENT_PATHS = frozenset(
    {
        "aiohttp.client_exceptions.ClientConnectionError",
        # The causes of a ClientPayloadError for a response that is cut off.
        "aiohttp.http_exceptions.ContentLengthError",
        "aiohttp.http_exceptions.TransferEncodingError",
        "asyncio.exceptions.IncompleteReadError",
        "botocore.exceptions.ConnectionError",
        "botocore.exceptions.HTTPClientError",
        "builtins.ConnectionError",
        "builtins.TimeoutError",
        "groupqueue.exceptions.ServerUnavailable",
        "http.client.IncompleteRead",
        "httpcore.NetworkError",
        "httpcore.TimeoutException",
        "httpx.NetworkError",
        "httpx.TimeoutException",
        "paramiko.ssh_exception.NoValidConnectionsError",
        "pika.adapters.utils.connection_workflow.AMQPConnectorStackTimeout",
        "pika.exceptions.AMQPConnectionError",
        "pymongo.errors.ConnectionFailure",  # Another thread got the socket's error.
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
        "urllib3.exceptions.SSLError",
        "urllib3.exceptions.TimeoutError",
        "valkey.exceptions.ClusterDownError",
        "valkey.exceptions.ConnectionError",
        "valkey.exceptions.ReadOnlyError",  # Raised by a demoted primary.
        "valkey.exceptions.TimeoutError",
    }
)
# These subclass one of the above, but mean that the server did respond.
_EXCLUDED_PATHS = frozenset(
    {
        "pika.exceptions.AuthenticationError",
        "pika.exceptions.ProbableAccessDeniedError",
        "pika.exceptions.ProbableAuthenticationError",
        "urllib.error.HTTPError",
    }
)
_UNREACHABLE_ERRNOS = frozenset(
    {errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETRESET, errno.ENETUNREACH}
)
_WINDOWS_CONNECTION_ERRORS = (121, 1225, 1231, 1232)  # Timed out, refused and unreachable.
_CONNECTION_ERRNOS = frozenset(
    {
        errno.ECONNABORTED,
        errno.ECONNREFUSED,
        errno.ECONNRESET,
        errno.ETIMEDOUT,
        *_WINDOWS_CONNECTION_ERRORS,
    }
)
_ERROR_NUMBER = re.compile(r"\[(?:Errno|WinError) (\d+)\]")
# Where clients keep the status of an HTTP response, on an exception or on its `response`.
_STATUS_ATTRIBUTES = ("status_code", "status", "http_status")

FileTest = Callable[[str], bool]


def is_outage(
    error: BaseException,
    extra_classes: tuple[type[BaseException], ...] = (),
    *,
    is_migrating: bool = False,
    is_project_file: FileTest | None = None,
) -> bool:
    """Return whether an error, or its cause, is transient or an instance of `extra_classes`.

    An exception group is transient if all of its members are. A missing table, column or value
    is transient if `is_migrating` is true. Given `is_project_file`, which tells the project's code
    from libraries, an error that a library has wrapped counts as the cause.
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
            if cause is None and is_project_file:
                cause = _get_wrapped(current, is_project_file)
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
        if isinstance(error, OSError) and _is_unreachable(error):
            return True
    for base in type(error).__mro__:
        path = _get_class_path(base)
        if path in _EXCLUDED_PATHS:
            return False
        if path in _TRANSIENT_PATHS or base.__name__ in _TRANSIENT_NAMES:
            return not _has_retried_responses(error)
    return None


def _is_unreachable(error: OSError) -> bool:
    message = get_message(error)
    if error.errno is not None or not message.startswith("Multiple exceptions: "):
        return error.errno in _UNREACHABLE_ERRNOS
    # For a host with several addresses, asyncio keeps only the text of each error. One transient
    # error is enough, because the others may be for an address family that this machine lacks.
    numbers = {int(number) for number in _ERROR_NUMBER.findall(message)}
    return bool(numbers & (_UNREACHABLE_ERRNOS | _CONNECTION_ERRNOS))


def _get_wrapped(error: BaseException, is_project_file: FileTest) -> BaseException | None:
    """Return the error that a library replaced with `error`, without using `raise … from`."""
    frames = get_frames(error)
    if not frames or is_project_file(frames[-1].f_code.co_filename):
        return None
    # A built-in exception, such as KeyError, is a bug in the library's own `except` block.
    if type(error).__module__ == "builtins" or _has_response(error):
        return None

    context = get_context(error)
    if context is not None and _is_handled_by_library(context, frames, is_project_file):
        return context

    # Some libraries store the error, and raise their own after the `except` block. If the stored
    # error is the context, it was the project that caught it and passed it on.
    with contextlib.suppress(Exception):  # A class can override these attributes.
        for value in (*error.args, *vars(error).values()):
            if isinstance(value, BaseException) and value is not context:
                return value
    return None


def _is_handled_by_library(
    context: BaseException, frames: list[FrameType], is_project_file: FileTest
) -> bool:
    """Return whether only libraries handled `context`, on the way to an error with `frames`."""
    # The outermost frame that both errors have passed is the one that caught the context. It isn't
    # always the first of its traceback, because asgiref raises it again in another thread.
    passed = set(get_frames(context))
    handling = list(dropwhile(lambda frame: frame not in passed, frames))
    has_project = any(is_project_file(frame.f_code.co_filename) for frame in handling)
    return bool(handling) and not has_project


def _has_retried_responses(error: BaseException) -> bool:
    """Return whether urllib3 has given up after error responses or redirects."""
    with contextlib.suppress(Exception):  # A class can override `__dict__`.
        reason = vars(error).get("reason")
        return _get_class_path(type(reason)) == "urllib3.exceptions.ResponseError"
    return False


def _has_response(error: BaseException) -> bool:
    """Return whether a server responded, as after a client's own retry of a lost connection."""
    with contextlib.suppress(Exception):  # A property can raise anything.
        for source in (error, getattr(error, "response", None)):
            for name in _STATUS_ATTRIBUTES:
                if getattr(source, name, None) in range(100, 600):
                    return True
    return False


def _get_class_path(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"

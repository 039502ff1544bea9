"""Which errors of a handler are trouble outside: a server that is away, slow or out of reach?

The classes of libraries are known by name, so that none of them has to be imported.
"""

from __future__ import annotations

import errno

# Those that databases' drivers, and Django, raise for a lost connection: PEP 249 has the names.
_NAMES_ANYWHERE = frozenset({"OperationalError", "InterfaceError"})
_PATHS = frozenset(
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
        "redis.exceptions.ReadOnlyError",  # of a primary that was just replaced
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
        "valkey.exceptions.ReadOnlyError",  # of a primary that was just replaced
        "valkey.exceptions.TimeoutError",
    }
)
# A server has answered, although the class above it in the hierarchy says otherwise.
_ANSWERS = frozenset({"urllib.error.HTTPError"})
_UNREACHABLE = frozenset(
    {errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETRESET, errno.ENETUNREACH}
)
_READ_ONLY_SQLSTATE = "25006"
# ER_OPEN_AS_READONLY, ER_CANT_EXECUTE_IN_READ_ONLY_TRANSACTION, ER_READ_ONLY_MODE and
# ER_INNODB_READ_ONLY.
_MYSQL_READ_ONLY = (1036, 1792, 1836, 1874)
_MYSQL_OPTION_PREVENTS_STATEMENT = 1290  # also raised for options such as --secure-file-priv


def is_read_only(error: BaseException) -> bool:
    """Return whether this is a driver's error, or Django's, for a write to a read-only database."""
    if not any(kind.__name__ == "DatabaseError" for kind in type(error).__mro__):
        return False
    for source in (error, error.__cause__):
        if _READ_ONLY_SQLSTATE in (getattr(source, "sqlstate", ""), getattr(source, "pgcode", "")):
            return True
    code = error.args[0] if error.args else None
    if code == _MYSQL_OPTION_PREVENTS_STATEMENT:
        return "read-only" in str(error).replace("_", "-")
    return code in _MYSQL_READ_ONLY


def is_outage(error: BaseException, further: tuple[type[BaseException], ...] = ()) -> bool:
    """Say whether an error is trouble outside; `further` are classes that a project adds.

    A group of errors is, if all of its errors are; any other, if it was raised from one that is.
    """
    if isinstance(error, further) or is_read_only(error):
        return True
    if isinstance(error, BaseExceptionGroup):
        return all(is_outage(part, further) for part in error.exceptions)
    if isinstance(error, OSError) and error.errno in _UNREACHABLE:
        return True
    for kind in type(error).__mro__:
        path = f"{kind.__module__}.{kind.__qualname__}"
        if path in _ANSWERS:
            return False
        if path in _PATHS or kind.__name__ in _NAMES_ANYWHERE:
            return True
    cause = error.__cause__  # as in `raise PartnerAway() from error`
    return cause is not None and is_outage(cause, further)

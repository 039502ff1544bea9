"""Translate redis-py errors into groupqueue exceptions."""

from __future__ import annotations

import re

from redis import exceptions as driver

from groupqueue.core.exception_chains import walk
from groupqueue.core.shard_layout import parse_routing_error
from groupqueue.exceptions import (
    GroupQueueError,
    ServerOutOfMemory,
    ServerRefused,
    ServerUnavailable,
    ServerUnsupported,
    WrongKeyType,
)
from groupqueue.transport.redaction import redact_error

DRIVER_ERRORS = (driver.RedisError, driver.RedisClusterException, OSError)
NO_PERMISSION = driver.NoPermissionError
NO_SCRIPT = driver.NoScriptError
# The server is available but rejected the command, for example as unknown or not permitted.
RESPONSE_ERROR = driver.ResponseError
# Errors from a demoted primary. In a cluster, it redirects to the new primary.
READ_ONLY = (driver.ReadOnlyError, driver.MovedError)

# Cluster redirects for a slot that belongs to another node, and for one that is being migrated.
MOVED, ASK = driver.MovedError, driver.AskError
# An exception note that marks connection errors raised before any command was sent.
NOTHING_SENT = "This error occurred while connecting, before the command was sent."

# Errors that guarantee that the command was not executed.
_NOT_EXECUTED = (
    driver.BusyLoadingError,
    driver.ReadOnlyError,
    driver.TryAgainError,
    driver.ClusterDownError,
    driver.MasterDownError,
)
# After a lost connection, the command may or may not have been executed.
_UNAVAILABLE = (driver.ConnectionError, driver.TimeoutError, OSError, *_NOT_EXECUTED)
_UNAVAILABLE_PREFIXES = ("BUSY ", "MISCONF ", "NOREPLICAS ", "UNBLOCKED ", "READONLY ", "LOADING ")


# Cluster errors for keys that belong to another node.
_WRONG_NODE_CODES: dict[type[Exception], str] = {
    driver.MovedError: "MOVED",
    driver.AskError: "ASK",
    driver.ClusterCrossSlotError: "CROSSSLOT",
}
# ACL errors inside a script, as worded by Redis 7.0 and by later versions.
_FORBIDDEN_IN_SCRIPT = ("user executing the script can't", "ACL failure in script")
_WRONG_NODE_IN_SCRIPT = (
    "non local key in a cluster node",
    "keys that do not hash to the same slot",
)

# Parts of the errors of a full server. The last is for Upstash's limit on a database's size.
_FULL = re.compile(r"\bOOM | OOM\b|capacity quota exceeded")

# Errors raised before a script has written anything.
SERVER_REJECTIONS = (ServerOutOfMemory, ServerRefused, ServerUnsupported, WrongKeyType)


class CommandNotExecuted(ServerUnavailable):
    """Redis is unreachable or not ready, and the command was definitely not executed."""


class NoCredentials(driver.ConnectionError):
    """The credential provider failed, so no connection could be opened."""


def translate_error(error: Exception) -> GroupQueueError:
    """Return the groupqueue exception for a redis-py error, and redact the original in place."""
    text = str(error)
    # A routing error is data from a script, in which a short password could match by chance.
    routing_error, was_not_executed = parse_routing_error(text), _was_not_executed(error)
    detail = text if routing_error else redact_error(error)
    if isinstance(error, NoCredentials):
        return CommandNotExecuted(detail)
    if "WRONGKEY " in text or "WRONGTYPE " in text:
        wrong_type = WrongKeyType(
            f"a key holds a value of the wrong type; nothing was written: {detail}. Check whether"
            " another program writes keys with the queue's prefix, then delete or rename the key"
        )
        wrong_type.key = text.partition("WRONGKEY ")[2].rpartition(" is a ")[0]
        return wrong_type
    if isinstance(error, driver.OutOfMemoryError) or _FULL.search(text):
        return ServerOutOfMemory(f"Redis has reached maxmemory: {detail}")
    if "unexpected symbol near '#'" in text:
        return ServerUnsupported(
            "the server does not support script flags: groupqueue needs Redis 7.0 or"
            " Valkey 7.2 or newer"
        )
    # redis-py treats invalid credentials as a connection error, but retrying won't help.
    is_auth_error = isinstance(error, driver.AuthenticationError | driver.AuthorizationError)
    is_unavailable = isinstance(error, _UNAVAILABLE) or text.startswith(_UNAVAILABLE_PREFIXES)
    if is_unavailable and not is_auth_error:
        error_class = CommandNotExecuted if was_not_executed else ServerUnavailable
        return error_class(f"Redis is not available: {detail}")
    return routing_error or ServerRefused(f"{_describe_rejection(error)}: {detail}")


def translate_discovery_error(error: Exception) -> GroupQueueError:
    """Translate an error raised during server discovery, before the call was sent."""
    redact_error(error)
    # RedisCluster queries the nodes in its constructor and wraps their errors.
    if isinstance(error, driver.RedisClusterException) and isinstance(
        error.__cause__, DRIVER_ERRORS
    ):
        error = error.__cause__
    result = translate_error(error)
    return CommandNotExecuted(*result.args) if isinstance(result, ServerUnavailable) else result


def is_redis_outage(error: BaseException) -> bool:
    """Return whether a call to Redis failed. ServerUnavailable has other causes too."""
    causes = (CommandNotExecuted, *DRIVER_ERRORS)
    return isinstance(error, ServerUnavailable) and any(
        isinstance(cause, causes) for cause in walk(error)
    )


def is_timeout(error: BaseException | None) -> bool:
    """Return whether an error is a timeout."""
    return isinstance(error, driver.TimeoutError | TimeoutError)


def combine_errors(earlier: ServerUnavailable, later: ServerUnavailable) -> ServerUnavailable:
    """Combine the errors of two attempts.

    The result describes the later error. It is only an instance of CommandNotExecuted if neither
    attempt was executed.
    """
    if isinstance(later, CommandNotExecuted) and not isinstance(earlier, CommandNotExecuted):
        combined = ServerUnavailable(*later.args)
        combined.__cause__ = later.__cause__
        return combined
    return later


def rejected_retry_error(earlier: ServerUnavailable, rejection: GroupQueueError) -> GroupQueueError:
    """Return the error to raise when a failed call is sent again and the server rejects it.

    The retry had no effect, but an earlier attempt that got no reply may have been executed.
    """
    if isinstance(earlier, CommandNotExecuted):
        return rejection
    combined = ServerUnavailable(
        f"Redis did not reply to a request. The request was sent again and rejected ({rejection})"
    )
    combined.__cause__ = rejection
    return combined


def as_publish_error(error: ServerUnavailable) -> ServerUnavailable:
    """Return an error that also says whether the messages may have been stored."""
    if isinstance(error, CommandNotExecuted):
        return ServerUnavailable(f"{error}; nothing was stored")
    return ServerUnavailable(f"{error}; it is not known whether the messages were stored")


def _was_not_executed(error: Exception) -> bool:
    """Return whether the error guarantees that the command had no effect."""
    return (
        isinstance(error, _NOT_EXECUTED)
        or str(error).startswith(_UNAVAILABLE_PREFIXES)
        # Sentinel connections turn a demoted primary's READONLY reply into a ConnectionError.
        or isinstance(error.__context__, driver.ReadOnlyError)
        or NOTHING_SENT in getattr(error, "__notes__", ())
    )


def _describe_rejection(error: Exception) -> str:
    if isinstance(error, driver.AuthenticationError | driver.AuthorizationError):
        return "Redis authentication failed; check the credentials in CONNECTION"
    if isinstance(error, driver.NoPermissionError) or any(
        phrase in str(error) for phrase in _FORBIDDEN_IN_SCRIPT
    ):
        return "permission denied; check the Redis user's ACL rules"
    code = _WRONG_NODE_CODES.get(type(error))
    if code or any(phrase in str(error) for phrase in _WRONG_NODE_IN_SCRIPT):
        return (
            "the server is part of a cluster and does not hold all of the queue's keys: use"
            f" redis+cluster:// or rediss+cluster:// in CONNECTION. {code or 'Script'} error"
        )
    return "Redis rejected the command"

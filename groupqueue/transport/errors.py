"""How a driver's or a server's error becomes one of ours: translated once, at the edge."""

from __future__ import annotations

from redis import exceptions as driver

from groupqueue.core.topology import parse_routing_error
from groupqueue.exceptions import (
    GroupQueueError,
    ServerOutOfMemory,
    ServerRefused,
    ServerUnavailable,
    ServerUnsupported,
    WrongKeyType,
)

ANY = (driver.RedisError, driver.RedisClusterException, OSError)
NO_PERMISSION = driver.NoPermissionError
NO_SCRIPT = driver.NoScriptError
# A server that serves, and refuses this: by its users' rules, or as it does not have the command.
NOT_TOLD = driver.ResponseError
# What a demoted primary answers; one of a cluster names the node that it takes for the new one.
READ_ONLY = (driver.ReadOnlyError, driver.MovedError)

# What a node of a cluster says of a slot that is another node's, and of one that it hands over.
MOVED, ASK = driver.MovedError, driver.AskError
# A note on errors of connections, which show by nothing else that they come before any command.
NOTHING_SENT = "The connection was being opened."

# What the server answers instead of doing anything.
_NOT_DONE = (
    driver.BusyLoadingError,
    driver.ReadOnlyError,
    driver.TryAgainError,
    driver.ClusterDownError,
    driver.MasterDownError,
)
# With a lost connection it is not known whether the command was carried out.
_UNAVAILABLE = (driver.ConnectionError, driver.TimeoutError, OSError, *_NOT_DONE)
_UNAVAILABLE_WORDS = ("BUSY ", "MISCONF ", "NOREPLICAS ", "UNBLOCKED ", "READONLY ", "LOADING ")


# What a node of a cluster says to a command for keys that are not its own, and to a script that
# comes upon one.
_ELSEWHERE: dict[type[Exception], str] = {
    driver.MovedError: "MOVED",
    driver.AskError: "ASK",
    driver.ClusterCrossSlotError: "CROSSSLOT",
}
# What a script is told of a command that its user may not send: by Redis 7.0, and by later servers.
_FORBIDDEN_IN_SCRIPT = ("user executing the script can't", "ACL failure in script")
_ELSEWHERE_IN_SCRIPT = (
    "non local key in a cluster node",
    "keys that do not hash to the same slot",
)

# What the server says before a script has begun.
REFUSED = (ServerOutOfMemory, ServerRefused, ServerUnsupported, WrongKeyType)


class NotReached(ServerUnavailable):
    """Redis cannot be reached, or is not ready, so that nothing was done."""


class NoCredentials(driver.ConnectionError):
    """A credential provider has none, so that no connection can be opened."""


def translated(error: Exception) -> GroupQueueError:
    """Return our error for the driver's; use it as `raise translated(e) from e`."""
    text = str(error)
    if isinstance(error, NoCredentials):
        return NotReached(text)
    if "WRONGKEY " in text or "WRONGTYPE " in text:
        return WrongKeyType(
            f"a key holds a value of another type; nothing was written: {text}. "
            "Find out who writes under the queue's prefix, then delete or rename the key"
        )
    if isinstance(error, driver.OutOfMemoryError) or "OOM " in text or " OOM" in text:
        return ServerOutOfMemory(f"Redis has reached maxmemory: {text}")
    if "unexpected symbol near '#'" in text:
        return ServerUnsupported(
            "the server is too old to know a script's flags: groupqueue needs Redis 7.0 or"
            " Valkey 7.2, or newer"
        )
    # Wrong credentials are a connection's error to the driver, but waiting does not help.
    is_refused = isinstance(error, driver.AuthenticationError | driver.AuthorizationError)
    is_away = isinstance(error, _UNAVAILABLE) or text.startswith(_UNAVAILABLE_WORDS)
    if is_away and not is_refused:
        unavailable = NotReached if _is_undone(error) else ServerUnavailable
        return unavailable(f"Redis is not available: {text}")
    return parse_routing_error(text) or ServerRefused(f"{_refusal(error)}: {text}")


def of_searching(error: Exception) -> GroupQueueError:
    """Return our error for one that came while a server was looked for, before any call."""
    # A project's RedisCluster asks the nodes while it is made.
    if isinstance(error, driver.RedisClusterException) and isinstance(error.__cause__, ANY):
        error = error.__cause__
    ours = translated(error)
    return NotReached(*ours.args) if isinstance(ours, ServerUnavailable) else ours


def is_silence(error: BaseException | None) -> bool:
    """Say whether the caller has waited for the server in vain."""
    return isinstance(error, driver.TimeoutError | TimeoutError)


def after_both(earlier: ServerUnavailable, later: ServerUnavailable) -> ServerUnavailable:
    """Return what is known after two attempts: the later one's error, if need be less sure."""
    if isinstance(later, NotReached) and not isinstance(earlier, NotReached):
        unsure = ServerUnavailable(*later.args)
        unsure.__cause__ = later.__cause__
        return unsure
    return later


def of_repetition(earlier: ServerUnavailable, refusal: GroupQueueError) -> GroupQueueError:
    """Return what is known when a call is repeated and refused: that the repetition did nothing.

    What was sent before without an answer may have been carried out all the same.
    """
    if isinstance(earlier, NotReached):
        return refusal
    unsure = ServerUnavailable(f"no answer, and then a refusal of the same call ({refusal})")
    unsure.__cause__ = refusal
    return unsure


def of_publishing(error: ServerUnavailable) -> ServerUnavailable:
    """Return the error of a publish, which says what became of the messages."""
    if isinstance(error, NotReached):
        return ServerUnavailable(f"{error}; nothing was stored")
    return ServerUnavailable(f"{error}; it is not known whether the messages were stored")


def _is_undone(error: Exception) -> bool:
    """Say whether a command to a server that is not available has surely had no effect."""
    return (
        isinstance(error, _NOT_DONE)
        or str(error).startswith(_UNAVAILABLE_WORDS)
        # Sentinel's connections make a lost connection of a demoted primary's refusal.
        or isinstance(error.__context__, driver.ReadOnlyError)
        or NOTHING_SENT in getattr(error, "__notes__", ())
    )


def _refusal(error: Exception) -> str:
    if isinstance(error, driver.AuthenticationError | driver.AuthorizationError):
        return "Redis refuses the credentials in CONNECTION, or wants some"
    if isinstance(error, driver.NoPermissionError) or any(
        said in str(error) for said in _FORBIDDEN_IN_SCRIPT
    ):
        return "the Redis user may not do this; see its ACL rules"
    word = _ELSEWHERE.get(type(error))
    if word or any(said in str(error) for said in _ELSEWHERE_IN_SCRIPT):
        return (
            "the server is part of a cluster, and not all keys of the queue are on it: write"
            f" redis+cluster:// or rediss+cluster:// in CONNECTION. It said {word or 'this'}"
        )
    return "Redis refused the command"

"""Recognise the connection errors that a URL with the wrong scheme causes, without probing."""

from __future__ import annotations

from groupqueue.core.exception_chains import walk
from groupqueue.transport.error_translation import NOTHING_SENT, is_timeout

_TLS_SCHEMES = {"redis": "rediss", "redis+cluster": "rediss+cluster"}
_PLAIN_SCHEMES = {tls: plain for plain, tls in _TLS_SCHEMES.items()}

# redis-py's messages for a connection that was opened, and then got no reply.
_NO_REPLY = ("Connection closed by server", "while reading", "while writing", "Timeout reading")


def get_scheme_hint(connection: object, error: BaseException) -> str:
    """Return a hint if the error suggests that only one side uses TLS, or an empty string.

    An unresponsive server causes the same errors, so the hint is conditional.

    Args:
        connection: The queue's CONNECTION setting. Only a TCP URL gets a hint.
        error: The translated error, with the driver's errors as its causes.
    """
    scheme = connection.partition("://")[0] if isinstance(connection, str) else ""
    causes = list(walk(error, with_context=True))
    if scheme in _TLS_SCHEMES and any(map(_is_unanswered_greeting, causes)):
        return f"If the port requires TLS, use {_TLS_SCHEMES[scheme]}:// in CONNECTION."
    if scheme in _PLAIN_SCHEMES and any(map(_is_unanswered_handshake, causes)):
        return f"If the port doesn't use TLS, use {_PLAIN_SCHEMES[scheme]}:// in CONNECTION."
    return ""


def _is_unanswered_greeting(error: BaseException) -> bool:
    """Return whether the first commands on a new connection got no reply."""
    was_connecting = NOTHING_SENT in getattr(error, "__notes__", ())
    return was_connecting and any(phrase in str(error) for phrase in _NO_REPLY)


def _is_unanswered_handshake(error: BaseException) -> bool:
    """Return whether the server accepted the connection, but didn't reply with TLS."""
    # Only the message distinguishes this timeout from that of an unreachable host.
    has_timed_out = is_timeout(error) and "handshake" in str(error)
    # A server may instead reject the handshake in plain text, as an unknown command.
    return has_timed_out or "WRONG_VERSION_NUMBER" in str(error)

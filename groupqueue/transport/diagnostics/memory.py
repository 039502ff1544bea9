"""Read a server's memory use from the client, because some providers forbid INFO in scripts."""

from __future__ import annotations

from groupqueue.core.server_memory import Memory, parse_memory
from groupqueue.transport.diagnostics import preflight
from groupqueue.transport.error_translation import DRIVER_ERRORS, translate_error
from groupqueue.transport.redis import RedisTransport


def read_server_memory(transport: RedisTransport, prefix: str) -> Memory | None:
    """Return the memory use of a shard's server, or None if the server doesn't report it."""
    try:
        info, _error = preflight.read_info(transport.client_of(prefix), "memory")
    except DRIVER_ERRORS as error:
        raise translate_error(error) from error
    return parse_memory(info)

"""A faulty codec for worker tests."""

from __future__ import annotations

from groupqueue.core.codec import Content, JSONCodec


class BrokenCodec(JSONCodec):
    """Raises an unexpected exception when decoding."""

    def decode(self, body: bytes) -> Content:
        raise ZeroDivisionError("division by zero")

"""A loopback proxy that adds latency to each round trip.

The soak test's proxy is too coarse for this: it delays both directions, and its event loop rounds
each delay up to a whole millisecond.
"""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

CHUNK_BYTES = 1 << 20


@contextlib.contextmanager
def delayed(url: str, seconds: float) -> Iterator[str]:
    """Yield the URL of a proxy that delays each request to the given local server."""

    class Forwarder(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection(("127.0.0.1", urlsplit(url).port or 0)) as server:
                replies = threading.Thread(
                    target=_forward, args=(server, self.request, 0), daemon=True
                )
                replies.start()
                _forward(self.request, server, seconds)
                replies.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forwarder) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"redis://127.0.0.1:{proxy.server_address[1]}/0"
        finally:
            proxy.shutdown()


def _forward(source: socket.socket, target: socket.socket, delay_seconds: float) -> None:
    buffer = memoryview(bytearray(CHUNK_BYTES))
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while size := source.recv_into(buffer):
            if delay_seconds:
                time.sleep(delay_seconds)
            target.sendall(buffer[:size])
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)

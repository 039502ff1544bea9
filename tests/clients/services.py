"""Services on loopback ports that fail in one way each."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Iterator
from typing import Literal

from support.servers import free_port

HOST = "127.0.0.1"
ERROR_RESPONSE = (
    b"HTTP/1.1 500 Internal Server Error\r\nContent-Type: application/json\r\n"
    b'Content-Length: 32\r\nConnection: close\r\n\r\n{"error": {"message": "broken"}}'
)
RESPONSES = {
    "error response": ERROR_RESPONSE,
    "cut body": b"HTTP/1.1 200 OK\r\nContent-Length: 32\r\n\r\n{",
    "cut chunk": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n20\r\n{",
}

Fault = Literal["refusal", "timeout", "close", "reset", "error response", "cut body", "cut chunk"]


@contextlib.contextmanager
def serve(fault: Fault) -> Iterator[int]:
    """Yield the port of a service that has a fault."""
    port = free_port()
    if fault == "refusal":
        yield port
        return
    with socket.create_server((HOST, port)) as listener:
        if fault == "timeout":  # The system accepts connections, and nothing reads from them.
            yield port
            return
        is_stopping = threading.Event()
        thread = threading.Thread(target=_accept, args=(listener, fault, is_stopping))
        thread.start()
        try:
            yield port
        finally:
            is_stopping.set()
            socket.create_connection((HOST, port)).close()
            thread.join()


def _accept(listener: socket.socket, fault: Fault, is_stopping: threading.Event) -> None:
    # Connections stay open until the end, because closing one with unread data sends a reset.
    with contextlib.ExitStack() as connections:
        while not is_stopping.is_set():
            connection = connections.enter_context(listener.accept()[0])
            with contextlib.suppress(OSError):
                connection.recv(65536)
                _fail(connection, fault)


def _fail(connection: socket.socket, fault: Fault) -> None:
    if fault == "reset":
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.close()
        return
    if fault in RESPONSES:
        connection.sendall(RESPONSES[fault])
    connection.shutdown(socket.SHUT_WR)

"""A TCP proxy that can drop or delay Redis requests and replies."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Literal, NamedTuple, Self

Fault = Literal["lose reply", "lose request", "hold request"]


class _PlannedFault(NamedTuple):
    fault: Fault
    command: bytes


class Proxy:
    """Forwards traffic to a server, recording each command and injecting planned faults."""

    def __init__(self, server_port: int) -> None:
        self._server_port = server_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.url = f"redis://127.0.0.1:{self.port}/0"
        self.commands: list[str] = []
        """The names of the commands sent since the list was last cleared."""
        self.before_loss: Callable[[], object] = lambda: None
        """Called when a reply is dropped, before the client is disconnected."""
        self._planned: deque[_PlannedFault] = deque()
        self._held: list[bytes] = []
        self._closing = False
        self._is_silent = False
        self._sockets: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._start(self._accept)

    def redirect_to(self, server_port: int) -> None:
        """Route new connections to another server, to simulate a failover."""
        self._server_port = server_port

    @contextlib.contextmanager
    def silenced(self) -> Iterator[None]:
        """Discard all traffic but keep the connections open, as a network partition does.

        On exit, the connections are closed, because their streams may have gaps.
        """
        self._is_silent = True
        try:
            yield
        finally:
            self._is_silent = False
            self.disconnect()

    def disconnect(self) -> None:
        """Close the open connections."""
        for connection in list(self._sockets):
            _close(connection)

    def lose_reply(self, *, times: int = 1, command: str = "EVALSHA") -> None:
        """Forward the next `times` matching commands, but disconnect instead of replying."""
        self._planned += [_PlannedFault("lose reply", command.encode())] * times

    def lose_request(self, *, times: int = 1, command: str = "EVALSHA") -> None:
        """Disconnect on the next matching commands, without forwarding them."""
        self._planned += [_PlannedFault("lose request", command.encode())] * times

    def hold_request(self, *, command: str = "EVALSHA") -> None:
        """Disconnect on the next matching command, and save it for `deliver_held()`."""
        self._planned.append(_PlannedFault("hold request", command.encode()))

    def deliver_held(self) -> bytes:
        """Send a held request to the server and return the start of its reply."""
        with socket.create_connection(("127.0.0.1", self._server_port), timeout=10) as connection:
            connection.sendall(self._held.pop(0))
            return connection.recv(65536)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._closing = True
        with contextlib.suppress(OSError):
            # Unblock the accept thread so that it exits.
            socket.create_connection(self._listener.getsockname()).close()
        for connection in self._sockets:
            _close(connection)
        for thread in self._threads:
            thread.join(10)
        self._listener.close()

    def _start(self, target: object, *args: object) -> None:
        thread = threading.Thread(target=target, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while True:
            client, _ = self._listener.accept()
            if self._closing:
                client.close()
                return
            # If the server is down, close the client's connection.
            with contextlib.suppress(OSError), contextlib.ExitStack() as undo:
                undo.callback(client.close)
                server = socket.create_connection(("127.0.0.1", self._server_port))
                undo.pop_all()
                self._sockets += (client, server)
                drop_reply = threading.Event()
                self._start(self._forward_requests, client, server, drop_reply)
                self._start(self._forward_replies, client, server, drop_reply)

    def _forward_requests(
        self, client: socket.socket, server: socket.socket, drop_reply: threading.Event
    ) -> None:
        with contextlib.suppress(OSError), client.makefile("rb") as stream:
            while request := _read_request(stream):
                fault = self._fault_for(request)
                if self._is_silent:
                    continue
                if fault in ("lose request", "hold request"):
                    if fault == "hold request":
                        self._held.append(request)
                    break
                if fault == "lose reply":
                    drop_reply.set()
                server.sendall(request)
        if not drop_reply.is_set():
            _close(client)
            _close(server)

    def _forward_replies(
        self, client: socket.socket, server: socket.socket, drop_reply: threading.Event
    ) -> None:
        with contextlib.suppress(OSError):
            while reply := server.recv(65536):
                if drop_reply.is_set():
                    self.before_loss()
                    break
                if not self._is_silent:
                    client.sendall(reply)
        _close(client)
        _close(server)

    def _fault_for(self, request: bytes) -> Fault | None:
        command = request.split(b"\r\n", 3)[2].upper()
        self.commands.append(command.decode())
        if self._planned and self._planned[0].command == command:
            return self._planned.popleft().fault
        return None


def _read_request(stream: object) -> bytes:
    """Read one raw command, or return empty bytes at the end of the stream."""
    parts = [stream.readline()]
    for _ in range(int(parts[0][1:] or 0)):
        size = stream.readline()
        parts += (size, stream.read(int(size[1:]) + 2))
    return b"".join(parts)


def _close(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
    connection.close()

"""A TCP proxy that delays, blocks, drops and redirects the traffic to a local server."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Literal, Self

from support.servers import free_port

Direction = Literal["requests", "replies"]
Fault = Literal["lose reply", "lose request", "hold request"]

DIRECTIONS: tuple[Direction, Direction] = ("requests", "replies")

HOST = "127.0.0.1"
CHUNK_BYTES = 1 << 16
TIMEOUT_SECONDS = 10
# SO_LINGER value that closes with a TCP reset, like a firewall that has dropped the connection.
_RESET = struct.pack("ii", 1, 0)


class Proxy:
    """Forwards traffic to a server and injects faults. The methods are thread-safe.

    Requests are parsed as Redis commands, so that they can be recorded and dropped one by one.
    With `raw`, they are forwarded as they arrive, which is faster and works with any protocol.
    """

    def __init__(self, server_port: int, *, raw: bool = False) -> None:
        self._server_port = server_port
        self._is_raw = raw
        self.port = free_port()
        self._listener = socket.create_server((HOST, self.port))
        self.url = f"redis://{HOST}:{self.port}/0"
        self.commands: list[str] = []
        """The names of the commands sent since the list was last cleared."""
        self.before_loss: Callable[[], object] = lambda: None
        """Called when a reply is dropped, before the client is disconnected."""
        self.on_round_trip: Callable[[], object] = lambda: None
        """Called for a connection's first request, and for the first one after each reply."""
        self._planned: deque[tuple[Fault, str]] = deque()
        self._held: list[bytes] = []
        self._delays: dict[Direction, float] = {}
        self._blocked: set[Direction] = set()
        self._links: dict[_Link, threading.Thread] = {}
        self._changed = threading.Condition()
        self._is_closed = False
        self._acceptor = _start_thread(self._accept)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections and stop listening."""
        if self._is_closed:
            return
        self._is_closed = True
        with contextlib.suppress(OSError):  # Unblock the accepting thread.
            socket.create_connection((HOST, self.port)).close()
        self._acceptor.join(TIMEOUT_SECONDS)
        self._listener.close()
        with self._changed:
            threads = list(self._links.values())
            self.disconnect()
        for thread in threads:
            thread.join(TIMEOUT_SECONDS)

    # Network faults

    @property
    def connections(self) -> int:
        """The number of connected clients."""
        with self._changed:
            return sum(not link.is_cut for link in self._links)

    @property
    def blocked_connections(self) -> int:
        """The number of connections with data held back."""
        with self._changed:
            return sum(bool(link.blocked) and not link.is_cut for link in self._links)

    def disconnect(self, *, reset: bool = False) -> int:
        """Close or reset every connection, and return how many there were."""
        with self._changed:
            count = self.connections
            self._cut(self._links, reset=reset)
            return count

    def redirect_to(self, server_port: int) -> None:
        """Route new connections to another server, to simulate a failover."""
        self._server_port = server_port

    def delay(self, seconds: float, directions: Collection[Direction] = DIRECTIONS) -> None:
        """Add latency in the given directions. Pass 0 to remove it."""
        self._delays = dict.fromkeys(directions, seconds)

    def block(self, direction: Direction) -> None:
        """Hold back all traffic in one direction, but keep the connections open."""
        with self._changed:
            self._blocked.add(direction)

    def release(self, direction: Direction, *, late: bool) -> None:
        """Unblock a direction. Deliver the held data if `late`, or else reset its connections."""
        with self._changed:
            if not late:
                self._cut([link for link in self._links if direction in link.blocked], reset=True)
            self._blocked.discard(direction)
            self._changed.notify_all()

    def heal(self) -> None:
        """Remove the latency and unblock both directions."""
        self.delay(0)
        for direction in DIRECTIONS:
            self.release(direction, late=False)

    @contextlib.contextmanager
    def silenced(self) -> Iterator[None]:
        """Block both directions, as a network partition does. Close the connections on exit."""
        for direction in DIRECTIONS:
            self.block(direction)
        try:
            yield
        finally:
            with self._changed:
                self.disconnect()
                self.heal()

    # Faults of single Redis commands

    def lose_reply(self, *, times: int = 1, command: str = "EVALSHA") -> None:
        """Forward the next `times` matching commands, but disconnect instead of replying."""
        self._planned += [("lose reply", command)] * times

    def lose_request(self, *, times: int = 1, command: str = "EVALSHA") -> None:
        """Disconnect on the next matching commands, without forwarding them."""
        self._planned += [("lose request", command)] * times

    def hold_request(self, *, command: str = "EVALSHA") -> None:
        """Disconnect on the next matching command, and save it for `deliver_held()`."""
        self._planned.append(("hold request", command))

    def deliver_held(self) -> bytes:
        """Send a held request to the server and return the start of its reply."""
        with socket.create_connection((HOST, self._server_port), TIMEOUT_SECONDS) as connection:
            connection.sendall(self._held.pop(0))
            return connection.recv(CHUNK_BYTES)

    # Forwarding

    def _accept(self) -> None:
        while True:
            client, _ = self._listener.accept()
            if self._is_closed:
                client.close()
                return
            link = _Link(client, socket.socket())
            with self._changed:
                self._links[link] = _start_thread(self._serve, link)

    def _serve(self, link: _Link) -> None:
        # If the server is down, the client's connection is closed.
        with contextlib.suppress(OSError):
            link.server.connect((HOST, self._server_port))
            for connection in (link.client, link.server):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if not link.is_cut:
                requests = _start_thread(self._forward_requests, link)
                self._forward_replies(link)
                self._cut([link])
                requests.join()
        with self._changed:
            del self._links[link]
            link.client.close()
            link.server.close()

    def _forward_requests(self, link: _Link) -> None:
        with contextlib.suppress(OSError):
            for request in (_read_chunks if self._is_raw else _read_commands)(link.client):
                fault = None if self._is_raw else self._record_command(request)
                if fault == "hold request":
                    self._held.append(request)
                if fault in ("lose request", "hold request"):
                    self._cut([link])
                link.loses_reply |= fault == "lose reply"
                if not link.awaits_reply:
                    link.awaits_reply = True
                    self.on_round_trip()
                self._wait_to_send(link, "requests")
                link.server.sendall(request)
        with contextlib.suppress(OSError):
            if not link.is_cut:  # The replies to earlier requests may still be on their way.
                link.server.shutdown(socket.SHUT_WR)

    def _forward_replies(self, link: _Link) -> None:
        with contextlib.suppress(OSError):
            for reply in _read_chunks(link.server):
                if link.loses_reply:
                    self.before_loss()
                    return
                self._wait_to_send(link, "replies")
                link.awaits_reply = False
                link.client.sendall(reply)

    def _record_command(self, request: bytes) -> Fault | None:
        """Record a command's name, and return the fault that is planned for it."""
        command = request.split(b"\r\n", 3)[2].upper().decode()
        with self._changed:
            self.commands.append(command)
            is_planned = self._planned and self._planned[0][1] == command
            return self._planned.popleft()[0] if is_planned else None

    def _wait_to_send(self, link: _Link, direction: Direction) -> None:
        if seconds := self._delays.get(direction):
            time.sleep(seconds)
        with self._changed:
            link.blocked.add(direction)
            self._changed.wait_for(lambda: link.is_cut or direction not in self._blocked)
            link.blocked.discard(direction)
        if link.is_cut:
            raise ConnectionAbortedError

    def _cut(self, links: Collection[_Link], *, reset: bool = False) -> None:
        """Wake the links' threads, which then close the sockets."""
        with self._changed:
            for link in [link for link in links if not link.is_cut]:
                link.is_cut = True
                for connection in (link.client, link.server):
                    with contextlib.suppress(OSError):
                        if reset:
                            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
                        connection.shutdown(socket.SHUT_RD if reset else socket.SHUT_RDWR)
            self._changed.notify_all()


@dataclass(eq=False)
class _Link:
    """A client connection and its upstream connection."""

    client: socket.socket
    server: socket.socket
    blocked: set[Direction] = field(default_factory=set)
    """The directions in which data is being held back."""
    awaits_reply: bool = False
    loses_reply: bool = False
    is_cut: bool = False


def _start_thread(target: Callable[..., None], *args: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, name="proxy", daemon=True)
    thread.start()
    return thread


def _read_chunks(connection: socket.socket) -> Iterator[bytes]:
    while chunk := connection.recv(CHUNK_BYTES):
        yield chunk


def _read_commands(connection: socket.socket) -> Iterator[bytes]:
    """Yield each complete command, as it was sent."""
    with connection.makefile("rb") as stream, contextlib.suppress(ValueError):  # A partial command.
        while header := stream.readline():
            parts = [header]
            for _ in range(int(header[1:])):
                size = stream.readline()
                parts += (size, stream.read(int(size[1:]) + 2))
            yield b"".join(parts)

"""A TCP proxy that simulates network faults."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import threading
from collections.abc import Callable
from typing import Literal, TypeVar

T = TypeVar("T")
Direction = Literal["requests", "replies"]
DIRECTIONS: tuple[Direction, Direction] = ("requests", "replies")

CHUNK_BYTES = 65536
# asyncio needs three loop iterations to pass an accepted connection to its callback.
ACCEPT_ITERATIONS = 5
# SO_LINGER value that closes with a TCP reset, like a firewall that has dropped the connection.
_RESET = struct.pack("ii", 1, 0)


class _Link:
    """A client connection and its upstream connection."""

    def __init__(self, client: asyncio.StreamWriter, server: asyncio.StreamWriter) -> None:
        self.writers = (client, server)
        self.blocked: set[Direction] = set()
        """Directions in which data is being held back."""

    def cut(self) -> None:
        """Reset both connections."""
        for writer in self.writers:
            connection = writer.get_extra_info("socket")
            if connection is not None and connection.fileno() >= 0:
                with contextlib.suppress(OSError):
                    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            writer.transport.abort()


class Proxy:
    """Forwards traffic to a server, and can delay, block or reset connections.

    The methods are thread-safe and take effect before they return.
    """

    def __init__(self, server_port: int) -> None:
        self._server_port = server_port
        self._links: set[_Link] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._delay_seconds = 0.0
        self._loop = asyncio.new_event_loop()
        self._open = {direction: asyncio.Event() for direction in DIRECTIONS}
        for gate in self._open.values():
            gate.set()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxy", daemon=True)
        self._thread.start()
        starting = asyncio.start_server(self._accept, "127.0.0.1", 0)
        self._listener = asyncio.run_coroutine_threadsafe(starting, self._loop).result()
        self.port: int = self._listener.sockets[0].getsockname()[1]
        self.url = f"redis://127.0.0.1:{self.port}/0"

    # Controls --------------------------------------------------------------------------------

    def cut(self) -> int:
        """Reset every connection; return how many there were."""
        return self._call_in_loop(lambda: self._cut(list(self._links)))

    def delay(self, seconds: float) -> None:
        """Add latency in both directions. Pass 0 to remove it."""
        self._delay_seconds = seconds

    def block(self, direction: Direction) -> None:
        """Silently hold back all traffic in one direction."""
        self._call_in_loop(self._open[direction].clear)

    def release(self, direction: Direction, *, late: bool) -> int:
        """Unblock traffic in one direction.

        If `late` is true, the buffered data is delivered. Otherwise, the connections that have
        buffered data are reset. Return the number of connections that had buffered data.
        """

        def release() -> int:
            blocked_connections = [link for link in self._links if direction in link.blocked]
            if not late:
                self._cut(blocked_connections)
            self._open[direction].set()
            return len(blocked_connections)

        return self._call_in_loop(release)

    def redirect(self, server_port: int) -> None:
        """Redirect all clients to another server to simulate a failover."""
        self._server_port = server_port
        self.cut()

    def heal(self) -> None:
        """Remove all network faults."""
        self.delay(0)
        for direction in DIRECTIONS:
            self.release(direction, late=False)

    @property
    def blocked_connections(self) -> int:
        """The number of connections with data held back."""
        return self._call_in_loop(lambda: sum(bool(link.blocked) for link in self._links))

    @property
    def connections(self) -> int:
        """The number of connected clients."""
        return self._call_in_loop(lambda: len(self._links))

    def close(self) -> None:
        """Reset all connections and stop listening."""
        if not self._loop.is_closed():
            asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    # In the loop's thread ----------------------------------------------------------------------

    def _accept(self, reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        # Track each connection's task so that close() can wait for it.
        task = self._loop.create_task(self._serve(reader, client))
        self._tasks.add(task)

        def on_done(_: object) -> None:
            client.transport.abort()  # The task may have been cancelled before it started.
            self._tasks.discard(task)

        task.add_done_callback(on_done)

    async def _serve(self, reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        try:
            from_server, server = await asyncio.open_connection("127.0.0.1", self._server_port)
        except OSError:
            return  # The server is down, so drop the client's connection too.
        link = _Link(client, server)
        self._links.add(link)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._forward(link, "requests", reader, server))
                tasks.create_task(self._forward(link, "replies", from_server, client))
        finally:
            self._links.discard(link)
            link.cut()

    async def _forward(
        self,
        link: _Link,
        direction: Direction,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        gate = self._open[direction]
        with contextlib.suppress(OSError):
            while data := await reader.read(CHUNK_BYTES):
                if self._delay_seconds:
                    await asyncio.sleep(self._delay_seconds)
                if not gate.is_set():
                    link.blocked.add(direction)
                    await gate.wait()
                    link.blocked.discard(direction)
                writer.write(data)
                await writer.drain()
        # Propagate EOF once all earlier data has been delivered.
        with contextlib.suppress(OSError):
            writer.write_eof() if writer.can_write_eof() else writer.close()
            if direction == "replies":
                writer.close()
                link.writers[1].transport.abort()

    def _cut(self, links: list[_Link]) -> int:
        for link in links:
            link.cut()
        return len(links)

    async def _close(self) -> None:
        # Closing the listener leaks connections that were accepted but not yet passed to _accept.
        for listener in self._listener.sockets:
            self._loop.remove_reader(listener.fileno())
        for _ in range(ACCEPT_ITERATIONS):
            await asyncio.sleep(0)
        self._listener.close()
        self._cut(list(self._links))
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._listener.wait_closed()

    def _call_in_loop(self, function: Callable[[], T]) -> T:
        """Call a function in the event loop's thread and return its result."""

        async def call() -> T:
            return function()

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()

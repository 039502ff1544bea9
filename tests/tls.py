"""Run a Redis server behind TLS, with certificates from a temporary CA.

Servers built with TLS support terminate it themselves. A TLS tunnel, like those of hosted
providers, is available on every machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ssl
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

import trustme

from support.servers import Kind, available_kinds, free_port, server_program, start_server

TUNNEL = "tunnel"
USER, PASSWORD = "app", "sesame&open/the:door@once"


class Certificates:
    """A CA certificate and a server certificate signed by it."""

    def __init__(self, directory: Path, host: str = "127.0.0.1") -> None:
        directory.mkdir(parents=True)
        self.authority = directory / "authority.pem"
        self.certificate = directory / "server.pem"
        self.key = directory / "server.key"
        authority = trustme.CA()
        issued = authority.issue_cert(host)
        authority.cert_pem.write_to_path(self.authority)
        issued.cert_chain_pems[0].write_to_path(self.certificate)
        issued.private_key_pem.write_to_path(self.key)


class Endpoint:
    """A TLS port and its certificates."""

    def __init__(self, port: int, certificates: Certificates) -> None:
        self.port = port
        self.certificates = certificates

    def url(self, *, authority: Path | None = None) -> str:
        """Return a URL that trusts the given CA, by default the server's."""
        trusted = authority or self.certificates.authority
        return (
            f"rediss://{USER}:{quote(PASSWORD, safe='')}@127.0.0.1:{self.port}/0"
            f"?ssl_ca_certs={quote(str(trusted), safe='')}"
        )


def endpoint_kinds() -> list[str]:
    """Return the server kinds that support TLS, plus the tunnel."""
    return [*(kind for kind in available_kinds() if _supports_tls(kind)), TUNNEL]


@contextmanager
def endpoint(kind: str, directory: Path, certificates: Certificates) -> Iterator[Endpoint]:
    """Run a TLS server with a single ACL user."""
    port = free_port()
    users = (f"--user {USER} on >{PASSWORD} ~* &* +@all", "--user default off")
    arguments = " ".join(users).split()
    if kind == TUNNEL:
        server = start_server("valkey", directory, extra_args=arguments)
    else:
        server = start_server(
            kind, directory, extra_args=[*arguments, *_tls_options(port, certificates)]
        )
    try:
        if kind == TUNNEL:
            with _tunnel(port, server.port, certificates):
                yield Endpoint(port, certificates)
        else:
            yield Endpoint(port, certificates)
    finally:
        server.stop()


@functools.cache
def _supports_tls(kind: Kind) -> bool:
    """Return whether the server was built with TLS support."""
    command = [str(server_program(kind)), "--port", "0", "--tls-port", str(free_port())]
    result = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    return "tls-cert-file" in result.stdout


def _tls_options(port: int, certificates: Certificates) -> list[str]:
    options = {
        "tls-port": port,
        "tls-cert-file": certificates.certificate,
        "tls-key-file": certificates.key,
        "tls-ca-cert-file": certificates.authority,
        "tls-auth-clients": "no",
    }
    return [arg for name, value in options.items() for arg in (f"--{name}", str(value))]


@contextmanager
def _tunnel(port: int, server_port: int, certificates: Certificates) -> Iterator[None]:
    """Terminate TLS on a port and forward the traffic to the server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates.certificate, certificates.key)
    listening: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = Future()

    async def serve() -> None:
        writers: set[asyncio.StreamWriter] = set()
        stopping = asyncio.Event()

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            upstream_reader, upstream_writer = await asyncio.open_connection(
                "127.0.0.1", server_port
            )
            writers.update((upstream_writer, writer))
            for direction in ((reader, upstream_writer), (upstream_reader, writer)):
                tasks.create_task(_copy(*direction))

        loop = asyncio.get_running_loop()
        # Some tests expect failed handshakes, so don't log them.
        loop.set_exception_handler(lambda *_: None)
        async with asyncio.TaskGroup() as tasks:
            server = await asyncio.start_server(forward, "127.0.0.1", port, ssl=context)
            listening.set_result((loop, stopping))
            await stopping.wait()
            server.close()
            for open_writer in writers:
                open_writer.transport.abort()

    thread = threading.Thread(target=asyncio.run, args=(serve(),), daemon=True)
    thread.start()
    loop, stopping = listening.result(20)
    try:
        yield
    finally:
        loop.call_soon_threadsafe(stopping.set)
        thread.join(20)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy data until either side disconnects, then close the writer."""
    with contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
    writer.transport.abort()

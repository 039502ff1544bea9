"""What does a worker answer over HTTP, at once and whatever Redis does?"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import NamedTuple

from groupqueue.worker.supervisor.health import Health

# A client that says nothing may not keep its thread.
LONGEST_REQUEST_SECONDS = 5.0


class ProbeResponse(NamedTuple):
    """What is sent back."""

    status: HTTPStatus
    text: str
    content_type: str = "text/plain; charset=utf-8"


def serve(address: str, health: Health) -> None:
    """Answer at "port" or "host:port" from now on, in threads that end with the process.

    Raises OSError when the address cannot be had.
    """
    routes = {
        "/healthz": lambda: _judged(health.liveness_errors()),
        "/readyz": lambda: _judged(health.readiness_errors()),
        "/metrics": lambda: _metrics(health),
    }
    server = _Server(_listening(address), routes)
    threading.Thread(target=server.serve_forever, name="groupqueue-http", daemon=True).start()


def _listening(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    if host:
        family, *_ = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)[0]
        return socket.create_server((host, int(port)), family=family)
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", int(port)), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", int(port)))


class _Server(ThreadingTCPServer):
    daemon_threads = True

    def __init__(
        self, listening: socket.socket, routes: Mapping[str, Callable[[], ProbeResponse]]
    ) -> None:
        super().__init__(listening.getsockname(), _Request, bind_and_activate=False)
        self.socket.close()
        self.socket = listening
        self.routes = routes


class _Request(BaseHTTPRequestHandler):
    server: _Server
    timeout = LONGEST_REQUEST_SECONDS
    server_version, sys_version = "groupqueue", ""

    def do_GET(self) -> None:
        """Answer; anything else than GET is refused by the base class."""
        route = self.server.routes.get(self.path.partition("?")[0])
        answer = route() if route else ProbeResponse(HTTPStatus.NOT_FOUND, "not found\n")
        body = answer.text.encode(errors="replace")
        self.send_response(answer.status)
        self.send_header("Content-Type", answer.content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Say nothing: a probe comes every few seconds."""


def _judged(reasons: list[str]) -> ProbeResponse:
    if not reasons:
        return ProbeResponse(HTTPStatus.OK, "ok\n")
    return ProbeResponse(HTTPStatus.SERVICE_UNAVAILABLE, "\n".join([*reasons, ""]))


def _metrics(health: Health) -> ProbeResponse:
    try:
        from groupqueue.integrations import prometheus  # noqa: PLC0415 - an extra
    except ImportError:
        text = "metrics need prometheus-client: pip install 'groupqueue[prometheus]'\n"
        return ProbeResponse(HTTPStatus.NOT_IMPLEMENTED, text)
    return ProbeResponse(HTTPStatus.OK, prometheus.worker_metrics(health), prometheus.CONTENT_TYPE)

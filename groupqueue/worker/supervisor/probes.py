"""Serve health probes and metrics over HTTP, independently of Redis."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import NamedTuple

from groupqueue.worker.supervisor import prometheus_multiprocess
from groupqueue.worker.supervisor.health import Health

# Stops an idle client from holding a thread forever.
REQUEST_TIMEOUT_SECONDS = 5.0


class ProbeResponse(NamedTuple):
    """An HTTP response."""

    status: HTTPStatus
    text: str
    content_type: str = "text/plain; charset=utf-8"


def serve(address: str, health: Health) -> socket.socket:
    """Serve on "port" or "host:port" in daemon threads, until the returned socket is closed.

    Raises:
        OSError: If the address cannot be bound.
    """
    routes = {
        "/healthz": lambda: _health_response(health.liveness_errors()),
        "/readyz": lambda: _health_response(health.readiness_errors()),
        "/metrics": lambda: _metrics_response(health),
    }
    server = _Server(_bind(address), routes)
    threading.Thread(target=server.serve_until_closed, name="groupqueue-http", daemon=True).start()
    return server.socket


def _bind(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    host = host.strip("[]")  # An IPv6 address is written as "[::1]:8000".
    if host:
        family, *_ = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)[0]
        return socket.create_server((host, int(port)), family=family)
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", int(port)), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", int(port)))


class _Server(ThreadingTCPServer):
    daemon_threads = True

    def __init__(
        self, listener: socket.socket, routes: Mapping[str, Callable[[], ProbeResponse]]
    ) -> None:
        super().__init__(listener.getsockname(), _RequestHandler, bind_and_activate=False)
        # The base class always creates an IPv4 socket of its own.
        self.socket.close()
        self.socket = listener
        self.routes = routes

    def serve_until_closed(self) -> None:
        try:
            # The server only polls for a call to shutdown(), which is never made.
            self.serve_forever(poll_interval=None)  # type: ignore[arg-type]
        except (OSError, ValueError):
            if self.socket.fileno() != -1:
                raise


class _RequestHandler(BaseHTTPRequestHandler):
    server: _Server
    timeout = REQUEST_TIMEOUT_SECONDS
    server_version = "groupqueue"
    sys_version = ""

    def do_GET(self) -> None:
        """Respond to a GET request. The base class rejects other methods."""
        path, _, _query = self.path.partition("?")
        route = self.server.routes.get(path)
        response = route() if route else ProbeResponse(HTTPStatus.NOT_FOUND, "not found\n")
        body = response.text.encode(errors="replace")
        self.send_response(response.status)
        self.send_header("Content-Type", response.content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Disable request logging, because probes arrive every few seconds."""


def _health_response(errors: list[str]) -> ProbeResponse:
    if not errors:
        return ProbeResponse(HTTPStatus.OK, "ok\n")
    return ProbeResponse(HTTPStatus.SERVICE_UNAVAILABLE, "\n".join(errors) + "\n")


def _metrics_response(health: Health) -> ProbeResponse:
    try:
        from groupqueue.integrations import prometheus  # noqa: PLC0415 - optional dependency
    except ImportError:
        text = 'metrics require prometheus-client: pip install "groupqueue[prometheus]"\n'
        return ProbeResponse(HTTPStatus.NOT_IMPLEMENTED, text)
    text = prometheus.worker_metrics(health) + prometheus_multiprocess.render()
    return ProbeResponse(HTTPStatus.OK, text, prometheus.CONTENT_TYPE)

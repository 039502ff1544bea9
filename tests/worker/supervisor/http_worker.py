"""A worker that serves its probes over HTTP."""

from __future__ import annotations

import urllib.request
from typing import NamedTuple

from support.servers import free_port, require_waiting
from tests.worker.harness import WorkerHarness
from tests.worker.traces import wait_until


class HttpResponse(NamedTuple):
    status: int
    text: str


class HttpWorker:
    """A worker started with --http."""

    def __init__(self, harness: WorkerHarness, *options: object) -> None:
        self.port = free_port()
        self.worker = harness.start_worker("--http", f"127.0.0.1:{self.port}", *options)

    def get(self, path: str) -> HttpResponse:
        """Request a path. The status is 0 if the connection fails."""
        if path == "/metrics":
            require_waiting("the metrics of a running worker")
        try:
            url = f"http://127.0.0.1:{self.port}{path}"
            with urllib.request.urlopen(url, timeout=30) as response:
                return HttpResponse(response.status, response.read().decode())
        except urllib.error.HTTPError as error:
            with error:
                return HttpResponse(error.code, error.read().decode())
        except urllib.error.URLError:
            return HttpResponse(0, "")

    def wait_for(self, path: str, status: int, text: str = "") -> str:
        """Wait until a path responds with the given status and text, and return the body."""
        response = HttpResponse(0, "")

        def matches() -> bool:
            nonlocal response
            response = self.get(path)
            return response.status == status and text in response.text

        wait_until(matches, f"{status} {text!r} at {path}")
        return response.text

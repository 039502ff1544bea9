"""Serve the admin for a live queue with injected failures."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import islice
from threading import Thread

from django.contrib.auth import get_user_model
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.core.management import CommandError
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from django.core.wsgi import get_wsgi_application

from demo.flights.dataset import departures, read_rows
from demo.flights.workers import LOG, fresh_workers
from groupqueue import Outgoing, get_queue, publish_many
from groupqueue.exceptions import ServerUnavailable

HOST = "127.0.0.1"
MAX_PORT_ATTEMPTS = 100
USERNAME = "admin"
POLL_SECONDS = 0.5
# Keep this many groups due, so that the admin always shows activity.
DUE_GROUPS = 300


def run(port: int, seconds: float | None) -> None:
    """Run the site, its workers and a publisher for `seconds`, or until interrupted."""
    from demo.airport import sample_data  # noqa: PLC0415 - only the admin demo has its settings

    # Lease one message at a time, so that each failure affects only one flight.
    with fresh_workers("--concurrency=4", "--batch=1", DEMO_TROUBLE="1") as workers:
        get_user_model().objects.create_superuser(USERNAME, "", USERNAME)
        sample_data.populate(USERNAME)
        site = start_site(port)
        print(f"Queue admin: http://{HOST}:{site.server_port}/")
        print(f"Order {sample_data.HALTED_ORDER} will halt, because its charge fails.")
        print(f"Search for {sample_data.UNCONFIRMED_ORDER} to find an email that wasn't sent.")
        print("Under Workers, watch an export progress. The graphs gain a point every minute.")
        print(f"Log in as {USERNAME} with password {USERNAME}. Quit with Ctrl-C.", flush=True)
        flights = _repeat_flights()
        deadline = time.monotonic() + (seconds or float("inf"))
        while time.monotonic() < deadline:
            if workers.poll() is not None:
                raise CommandError(f"The workers exited unexpectedly. See {LOG} for details.")
            try:
                if sum(tier.due for tier in get_queue().snapshot().tiers) < DUE_GROUPS:
                    publish_many(islice(flights, 100))
                    sample_data.publish_boarding_passes(25)
                    continue
            except ServerUnavailable as error:
                print(f"{error}; retrying", flush=True)
            time.sleep(POLL_SECONDS)


def start_site(first_port: int) -> ThreadedWSGIServer:
    """Serve the site in a thread, on `first_port` or the next free port."""
    for port in range(first_port, first_port + MAX_PORT_ATTEMPTS):
        try:
            site = ThreadedWSGIServer((HOST, port), WSGIRequestHandler)
        except OSError:
            continue
        site.set_app(StaticFilesHandler(get_wsgi_application()))
        Thread(target=site.serve_forever, daemon=True).start()
        return site
    raise CommandError(f"Ports {first_port} to {port} are all in use. Choose another with --port.")


def _repeat_flights() -> Iterator[Outgoing]:
    while True:
        yield from departures(read_rows())

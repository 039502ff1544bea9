"""What is there to see in the admin? A site with a live queue in which things go wrong."""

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
from django.urls import reverse

from demo.flights.dataset import departures, read_rows
from demo.flights.workers import LOG, fresh_workers
from groupqueue import Outgoing, get_queue, publish_many
from groupqueue.exceptions import ServerUnavailable

HOST = "127.0.0.1"
PORTS_TRIED = 100
ACCOUNT = "admin"
LOOK_EVERY_SECONDS = 0.5
# So many groups are always due, and so fast they are handled: enough to see them move.
DUE_GROUPS = 300
PAUSED_AIRCRAFT = ("N14228", "N24211")


def run(port: int, seconds: float | None) -> None:
    """Run the site, its workers and a publisher for so many seconds, or until interrupted."""
    # One message per lease, so that each failure concerns one flight.
    with fresh_workers("--concurrency=4", "--batch=1", DEMO_TROUBLE="1") as workers:
        get_user_model().objects.create_superuser(ACCOUNT, "", ACCOUNT)
        for aircraft in PAUSED_AIRCRAFT:
            get_queue().pause(aircraft, "in the hangar for inspection")
        site = start_site(port)
        page = reverse("admin:groupqueue_groupqueue_changelist")
        print(f"The queue:  http://{HOST}:{site.server_port}{page}")
        print(f"Sign in as {ACCOUNT}, password {ACCOUNT}. Ctrl-C ends everything.", flush=True)
        flights = _flights_without_end()
        ends_at = time.monotonic() + (seconds or float("inf"))
        while time.monotonic() < ends_at:
            if workers.poll() is not None:
                raise CommandError(f"the workers have ended early; {LOG} says why")
            try:
                if sum(tier.due for tier in get_queue().snapshot().tiers) < DUE_GROUPS:
                    publish_many(islice(flights, 100))
                    continue
            except ServerUnavailable as error:
                print(f"{error}; trying again", flush=True)
            time.sleep(LOOK_EVERY_SECONDS)


def start_site(first_port: int) -> ThreadedWSGIServer:
    """Serve the site in a thread, on the first free port from there on."""
    for port in range(first_port, first_port + PORTS_TRIED):
        try:
            site = ThreadedWSGIServer((HOST, port), WSGIRequestHandler)
        except OSError:
            continue
        site.set_app(StaticFilesHandler(get_wsgi_application()))
        Thread(target=site.serve_forever, daemon=True).start()
        return site
    raise CommandError(f"all ports from {first_port} to {port} are in use: give --port")


def _flights_without_end() -> Iterator[Outgoing]:
    while True:
        yield from departures(read_rows())

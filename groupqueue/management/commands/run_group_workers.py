"""`run_group_workers`: handle the messages of one or more queues."""

from __future__ import annotations

import argparse
import math
import re
import sys
from typing import Any, NoReturn

from django.core.management.base import BaseCommand, CommandError, CommandParser, OutputWrapper

from groupqueue import conf
from groupqueue.core.calls import MAX_BATCH
from groupqueue.core.validators import MAX_SECONDS
from groupqueue.exceptions import GroupQueueError
from groupqueue.management import arguments
from groupqueue.management.output import write_into_nothing
from groupqueue.worker import child
from groupqueue.worker.logs import configure_logging
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.os_signals import handle_signals, handle_signals_until_exit
from groupqueue.worker.supervisor import autoreload, probes
from groupqueue.worker.supervisor.entry_point import EntryPoint, find_entry_point
from groupqueue.worker.supervisor.main import Supervisor
from groupqueue.worker.supervisor.startup import (
    UnsafeServer,
    check_servers,
    format_banner,
    format_summary,
)

UNSAFE_HELP = "--unsafe-server runs although the server could lose messages"


class Command(BaseCommand):
    """Run the worker until it is stopped (SIGTERM or Ctrl-C; twice to leave at once)."""

    help = "Handle the messages of one or more queues, each group strictly in order."

    _entry_point: EntryPoint | None = None
    """How this program was started, if the command stands on its command line."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare the options; they win over the settings."""
        # Without a default, `call_command(…, queues=[…])` would fail.
        parser.add_argument("queues", nargs="*", default=[], help="queues to work on; default all")
        parser.add_argument("--processes", type=_count, default=1, help="worker processes (1)")
        parser.add_argument(
            "--concurrency", type=_count, default=1, help="messages at once per process (1)"
        )
        parser.add_argument(
            "--batch",
            type=_batch,
            help="messages of one group taken at once; else as many as handlers declare",
        )
        parser.add_argument(
            "--visibility",
            type=_lease_seconds,
            help="seconds a lease lasts; else VISIBILITY_TIMEOUT",
        )
        parser.add_argument(
            "--min-priority",
            type=arguments.tier,
            default=0,
            help="claim no groups of lower tiers (0-4)",
        )
        parser.add_argument(
            "--priority-share",
            type=_share,
            help="share of claims that go to the most urgent tier; else PRIORITY_SHARE",
        )
        parser.add_argument(
            "--high-ratio",
            type=_share,
            help="instead: share of claims for the tiers from --priority-threshold up",
        )
        parser.add_argument(
            "--priority-threshold",
            type=arguments.tier,
            help="the lowest tier that --high-ratio favours",
        )
        parser.add_argument(
            "--burst", action="store_true", help="end when no group is due, instead of waiting"
        )
        parser.add_argument(
            "--max-messages", type=_count, help="end after claiming this many, over all processes"
        )
        parser.add_argument("--max-seconds", type=_seconds, help="end after this time")
        parser.add_argument(
            "--shutdown-timeout",
            type=_seconds,
            default=30.0,
            help="seconds for running handlers to finish when stopping; then their messages are "
            "handed back (default 30)",
        )
        parser.add_argument(
            "--http",
            type=_address,
            metavar="[HOST:]PORT",
            help="answer /healthz, /readyz and /metrics there",
        )
        parser.add_argument(
            "--reload", action="store_true", help="restart when code changes; for development"
        )
        parser.add_argument(
            "--name", type=_name, default="", help="the worker's name in the registry"
        )
        parser.add_argument(
            "--unsafe-server",
            action="store_true",
            help=UNSAFE_HELP,
        )

    def run_from_argv(self, argv: list[str]) -> None:
        """Exit with 0 on a signal, even if it comes after the work is done.

        In a worker process, which runs the same program, work.
        """
        if child.is_worker_process():
            sys.exit(child.work())
        handle_signals_until_exit(_leave)
        self._entry_point = find_entry_point(argv[1])
        super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Exit on a signal that comes before `handle`, which stops the workers in order.

        The system checks before `handle` take some time. Without this, process 1 of a container
        would ignore a SIGTERM meanwhile.
        """
        with handle_signals(_leave):
            return super().execute(*args, **options)

    def handle(self, **values: Any) -> None:
        """Run the supervisor; with --reload, again and again."""
        arguments.refuse_lost_values(values)
        arguments.refuse_wrong_values(self.create_parser("manage.py", "run_group_workers"), values)
        try:
            options = _options(values)
        except GroupQueueError as error:
            raise CommandError(str(error)) from error
        self._run(options, is_reloading=values["reload"])

    def _run(self, options: WorkerOptions, *, is_reloading: bool) -> None:
        configure_logging(options.verbosity)
        supervisor = Supervisor(options, self._entry_point)
        if options.http:
            try:
                probes.serve(str(options.http), supervisor.health)
            except OSError as error:
                raise CommandError(f"argument --http: {options.http}: {error.strerror}") from error
        if is_reloading:
            autoreload.watch(supervisor.request_reload)
        try:
            for warning in check_servers(options):
                self._say(options, self.style.WARNING(warning), self.stderr)
            summary = supervisor.run(
                lambda: self._say(options, format_banner(options), self.stdout)
            )
        except UnsafeServer as error:
            raise CommandError(f"{error} ({UNSAFE_HELP})") from error
        except GroupQueueError as error:
            raise CommandError(str(error)) from error
        self._say(options, format_summary(summary), self.stdout)
        if summary.gave_up:
            raise CommandError("a worker process died for good; see the log")
        if summary.should_reload:
            autoreload.restart(self._entry_point)

    def _say(self, options: WorkerOptions, text: str, to: OutputWrapper) -> None:
        if not options.verbosity:
            return
        try:
            to.write(text)
            to.flush()
        except BrokenPipeError:
            write_into_nothing(to)  # The workers go on.


def _leave(*_: object) -> NoReturn:
    sys.exit(0)


def _options(values: dict[str, Any]) -> WorkerOptions:
    queues = tuple(dict.fromkeys(values["queues"])) or conf.configured_queues()
    known = WorkerOptions.__dataclass_fields__
    given = {name: value for name, value in values.items() if name in known}
    options = WorkerOptions(**given | {"queues": queues})
    for queue in queues:
        ClaimShares(options, conf.get_config(queue))
    return options


def _address(text: str) -> str:
    """Return the text if it is a port, perhaps behind a host and a colon."""
    port = text.rpartition(":")[2]
    if re.fullmatch("[0-9]{1,5}", port) and 0 < int(port) < 2**16:
        return text
    raise argparse.ArgumentTypeError(f"{text!r} is not a port from 1 to 65535, nor host:port")


def _name(text: str) -> str:
    """Return the name if it is valid UTF-8, and so can be stored."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError(f"{text!r} is not valid UTF-8") from None
    return text


_count = arguments.number(int, "a whole number of 1 or more", 1, math.inf)
_batch = arguments.number(int, f"a whole number from 1 to {MAX_BATCH}", 1, MAX_BATCH)
_seconds = arguments.number(float, "a number of seconds from 0.001 up", 0.001, 10**9)
_lease_seconds = arguments.number(
    float, f"a number of seconds from 0.001 to {MAX_SECONDS}", 0.001, MAX_SECONDS
)
_share = arguments.number(float, "a share from 0 to 1", 0, 1)

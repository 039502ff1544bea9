"""The `run_group_workers` command, which starts worker processes."""

from __future__ import annotations

import argparse
import logging
import math
import re
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from django.core.management.base import BaseCommand, CommandError, CommandParser, OutputWrapper

from groupqueue import conf, handlers
from groupqueue.common.os_signals import handle_signals, handle_signals_until_exit
from groupqueue.core.messages import MAX_BATCH
from groupqueue.core.text_formatting import printable
from groupqueue.core.validators import MAX_SECONDS
from groupqueue.exceptions import GroupQueueError
from groupqueue.management import arguments
from groupqueue.management.output import (
    escape_for_stream,
    escaped_errors,
    pluralize,
    redirect_to_devnull,
)
from groupqueue.worker import child, console
from groupqueue.worker.logs import configure_logging, is_routed_by_project, log
from groupqueue.worker.options import ClaimShares, WorkerOptions
from groupqueue.worker.supervisor import autoreload, probes
from groupqueue.worker.supervisor.main import Summary, Supervisor
from groupqueue.worker.supervisor.original_command_line import EntryPoint, find_entry_point
from groupqueue.worker.supervisor.startup_checks import (
    UnsafeServer,
    check_servers,
)

if TYPE_CHECKING:
    from groupqueue.management.blocked_work import Notice

UNSAFE_SERVER_HINT = "use --unsafe-server to start anyway, at the risk of losing messages"


class Command(BaseCommand):
    """Run workers until SIGTERM or Ctrl-C. A second signal forces an immediate exit."""

    help = "Run workers for one or more queues. Messages in a group are handled in order."

    _entry_point: EntryPoint | None = None
    """How the program was started, or None under `call_command()`."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the options, which override the corresponding settings."""
        # Without a default, `call_command(…, queues=[…])` would fail.
        parser.add_argument(
            "queues", nargs="*", default=[], help="Queues to process (default: all)."
        )
        parser.add_argument(
            "--processes", type=_count, default=1, help="Number of worker processes (default: 1)."
        )
        parser.add_argument(
            "--concurrency",
            type=_count,
            default=1,
            help="Number of messages that each process handles concurrently (default: 1). Above 1,"
            " tasks and handlers must be thread-safe.",
        )
        parser.add_argument(
            "--batch",
            type=_batch,
            help="Maximum number of messages to claim from a group at once"
            " (default: determined by the handlers).",
        )
        parser.add_argument(
            "--visibility",
            type=_lease_seconds,
            help="Lease duration in seconds (default: the VISIBILITY_TIMEOUT setting).",
        )
        parser.add_argument(
            "--min-priority",
            type=arguments.tier,
            default=0,
            help="Only process groups with at least this priority, from 0 to 4 (default: 0).",
        )
        parser.add_argument(
            "--priority-share",
            type=_share,
            help="Fraction of claims to reserve for the highest priority tier that has ready groups"
            " (default: the PRIORITY_SHARE setting).",
        )
        parser.add_argument(
            "--high-ratio",
            type=_share,
            help="Fraction of claims to reserve for tiers at or above --priority-threshold."
            " This is an alternative to --priority-share.",
        )
        parser.add_argument(
            "--priority-threshold",
            type=arguments.tier,
            help="The lowest priority tier that --high-ratio applies to.",
        )
        parser.add_argument(
            "--burst", action="store_true", help="Exit when no messages are ready to be handled."
        )
        parser.add_argument(
            "--max-messages",
            type=_count,
            help="Exit after claiming this many messages across all processes.",
        )
        parser.add_argument("--max-seconds", type=_seconds, help="Exit after this many seconds.")
        parser.add_argument(
            "--max-messages-per-child",
            type=_count,
            metavar="N",
            help="Gracefully replace a process after it has handled this many messages.",
        )
        parser.add_argument(
            "--max-memory-per-child",
            type=_memory_bytes,
            metavar="SIZE",
            help="Gracefully replace a process whose resident memory exceeds SIZE, such as 512M.",
        )
        parser.add_argument(
            "--shutdown-timeout",
            type=_seconds,
            default=30.0,
            help="Number of seconds to wait for running handlers at shutdown before releasing "
            "their messages (default: 30).",
        )
        parser.add_argument(
            "--ignore-repeated-sigterm",
            action="store_true",
            help="Keep waiting for running handlers after a second SIGTERM. For platforms that can"
            " send the signal more than once, such as Heroku.",
        )
        parser.add_argument(
            "--conn-max-age",
            type=arguments.duration,
            metavar="SECONDS",
            help="Lifetime of a database connection in seconds (default: each database's"
            " CONN_MAX_AGE). Ignored for databases with a connection pool.",
        )
        parser.add_argument(
            "--http",
            type=_address,
            metavar="[HOST:]PORT",
            help="Serve /healthz, /readyz and /metrics on this address.",
        )
        parser.add_argument(
            "--reload", action="store_true", help="Restart when code changes. For development only."
        )
        parser.add_argument(
            "--name",
            type=_name,
            default="",
            help="Worker name to show in the stats output and in the admin.",
        )
        parser.add_argument(
            "--unsafe-server",
            action="store_true",
            help="Start even if Redis is configured in a way that could cause message loss.",
        )

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command from the command line.

        A stop signal makes it exit with status 0, even during teardown. Worker processes run the
        same program, so this is their entry point too.
        """
        if child.is_worker_process():
            sys.exit(child.work())
        handle_signals_until_exit(_exit_on_signal)
        child.ignore_output_errors()  # If `_write` failed, the processes would inherit /dev/null.
        self._entry_point = find_entry_point(argv[1])
        super().run_from_argv(argv)

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Exit on signals that arrive before `handle()` sets up graceful shutdown.

        System checks run first and take a while. Without a signal handler, a process that runs as
        PID 1 in a container would ignore SIGTERM during that time.
        """
        with handle_signals(_exit_on_signal):
            if options.get("reload") or conf.is_debug():
                self._discover(must_succeed=bool(options.get("reload")))
            # List the handlers now: system checks import modules that worker processes don't.
            self._handlers = dict(handlers.registered())
            return super().execute(*args, **options)

    def _discover(self, *, must_succeed: bool) -> None:
        """Import the tasks. If that must succeed and doesn't, restart once it has been repaired."""
        started_at = time.time()
        errors = autoreload.discover_quietly()
        if errors and must_succeed:  # Running without them would use up their calls' attempts.
            autoreload.wait_for_repair(errors[0], started_at)
            autoreload.restart(self._entry_point)

    @escaped_errors()
    def handle(self, **values: Any) -> None:
        """Validate the options and run the supervisor."""
        arguments.reject_double_dash_values(values)
        arguments.validate_option_types(
            self.create_parser("manage.py", "run_group_workers"), values
        )
        try:
            options = _build_options(values)
        except GroupQueueError as error:
            raise CommandError(str(error)) from error
        self._run(options, use_reloader=values["reload"])

    def _run(self, options: WorkerOptions, *, use_reloader: bool) -> None:
        # Worker processes import this module too, and don't need these.
        from groupqueue.management.blocked_work import BlockedWorkReporter  # noqa: PLC0415
        from groupqueue.management.worker_banner import format_banner  # noqa: PLC0415

        configure_logging(options)
        supervisor = Supervisor(options, self._entry_point)
        listener = None
        if options.http:
            try:
                listener = probes.serve(str(options.http), supervisor.health)
            except OSError as error:
                raise CommandError(f"argument --http: {options.http}: {error.strerror}") from error
        if use_reloader:
            autoreload.watch(supervisor.request_reload)
        reporter = BlockedWorkReporter(
            options.queues, partial(self._write_notice, options), keep_watching=conf.is_debug()
        )

        def announce() -> None:
            if options.verbosity:
                self._write(options, format_banner(options, self._handlers), self.stdout)
                reporter.start()

        try:
            for warning in check_servers(options):
                self._write(options, warning, self.stderr, self.style.WARNING)
            summary = supervisor.run(announce)
        except UnsafeServer as error:
            raise CommandError(f"{error} ({UNSAFE_SERVER_HINT})") from error
        except GroupQueueError as error:
            raise CommandError(str(error)) from error
        finally:
            reporter.stop()
        self._write(options, format_summary(summary), self.stdout)
        if summary.should_reload:
            if listener:
                listener.close()  # On Windows, this process outlives the restart.
            autoreload.restart(self._entry_point)
        if summary.has_permanent_failure:
            raise CommandError(
                "A worker process crashed and was not restarted. See the worker log for details."
            )

    def _write_notice(self, options: WorkerOptions, notice: Notice) -> None:
        def decorate(text: str) -> str:
            line, advice = text.split("\n")
            clock = console.format_clock(time.time())
            return f"{clock}{self.style.WARNING(line)}\n{console.INDENT}{advice}"

        text = f"{printable(notice.text)}\n{notice.advice} {printable(notice.command)}"
        self._write(options, text, self.stdout, decorate)

    def _write(
        self,
        options: WorkerOptions,
        text: str,
        stream: OutputWrapper,
        style: Callable[[str], str] = str,
    ) -> None:
        if not options.verbosity:
            return
        # Plain text would corrupt a stream of JSON records, for example.
        if self._entry_point and is_routed_by_project() and not stream.isatty():
            level = logging.WARNING if stream is self.stderr else logging.INFO
            for line in text.splitlines():
                log.log(level, "%s", line.strip(), extra={"action": "worker_output"})
            return
        try:
            stream.write(style(escape_for_stream(text, stream)))
            stream.flush()
        except OSError:  # The pipe's reader or the terminal is gone.
            redirect_to_devnull(stream)  # Keep the workers running.


class _StopRequested(SystemExit):
    """Distinguishes a stop signal from `sys.exit()` in a module that is being imported."""


def _exit_on_signal(*_: object) -> NoReturn:
    raise _StopRequested(0)


def _build_options(values: dict[str, Any]) -> WorkerOptions:
    queues = tuple(dict.fromkeys(values["queues"])) or conf.configured_queues()
    fields = WorkerOptions.__dataclass_fields__
    kwargs = {name: value for name, value in values.items() if name in fields}
    options = WorkerOptions(**kwargs | {"queues": queues})
    for queue in queues:
        ClaimShares(options, conf.get_config(queue))
    return options


def format_summary(summary: Summary) -> str:
    """Return the line that the worker prints on exit."""
    rate = summary.processed / summary.seconds if summary.seconds else 0.0
    line = (
        f"groupqueue: {summary.processed} processed, {summary.failed} failed, "
        f"{pluralize(summary.restarts, 'restart')} in {summary.seconds:.1f} s "
        f"({rate:.0f}/s)"
    )
    if summary.unreported:
        died = pluralize(summary.unreported, "process")
        line += f"; these totals exclude {died} that died"
    return line


def _address(text: str) -> str:
    """Validate an address in the form [HOST:]PORT."""
    port = text.rpartition(":")[2]
    if re.fullmatch("[0-9]{1,5}", port) and 0 < int(port) < 2**16:
        return text
    raise argparse.ArgumentTypeError(
        f"must be [HOST:]PORT with a port from 1 to 65535, got {text!r}"
    )


def _memory_bytes(text: str) -> int:
    """Parse a size such as 512M. Sizes below 1M are rejected, as the unit was probably omitted."""
    if match := re.fullmatch(r"(\d{1,15}(?:\.\d+)?) ?(?:([KMG])I?B?)?", text.upper()):
        size = int(float(match[1]) * 1024 ** " KMG".index(match[2] or " "))
        if size >= 2**20:
            return size
    raise argparse.ArgumentTypeError(
        f"must be a size of at least 1M, such as 512M or 1.5G, got {text!r}"
    )


def _name(text: str) -> str:
    """Validate that a worker name can be stored as UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise argparse.ArgumentTypeError(f"{text!r} is not valid UTF-8") from None
    return text


_count = arguments.number(int, "a positive integer", 1, math.inf)
_batch = arguments.number(int, f"an integer from 1 to {MAX_BATCH}", 1, MAX_BATCH)
_seconds = arguments.duration_between(0.001)
_lease_seconds = arguments.duration_between(0.001, MAX_SECONDS)
_share = arguments.number(float, "a number from 0 to 1", 0, 1)

"""The `group_queues` command, which inspects and manages queues."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import sys
import time
import traceback
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from groupqueue import conf
from groupqueue.actions.base import ActionResult
from groupqueue.common.system import system
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import (
    ConfigurationError,
    GroupQueueError,
    InvalidArgument,
    InvalidMessage,
)
from groupqueue.management import arguments
from groupqueue.management.base import (
    EXIT_INTERNAL_ERROR,
    EXIT_NOT_DONE,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    Options,
    Output,
    Subcommand,
    has_terminal,
    render_result,
)
from groupqueue.management.help_text import COMMON, HelpFormatter, format_examples, format_overview
from groupqueue.management.other_queues import (
    add_queue_to_prompt,
    describe_task_queues,
    point_to_other_queues,
)
from groupqueue.management.output import (
    escape_for_stream,
    escape_output,
    escaped_errors,
    redirect_to_devnull,
)
from groupqueue.management.subcommands import doctor
from groupqueue.management.subcommands.inspection import READ_SUBCOMMANDS
from groupqueue.management.subcommands.operator_actions import WRITE_SUBCOMMANDS
from groupqueue.management.subcommands.stats import stats
from groupqueue.management.subcommands.unfinished_jobs import finish_earlier_jobs
from groupqueue.queues import Queue, get_queue
from groupqueue.registry import discover

SUBCOMMANDS = {
    subcommand.name: subcommand for subcommand in (*READ_SUBCOMMANDS, *WRITE_SUBCOMMANDS)
}
DOCTOR = "doctor"
WATCH = "watch"
JSON_CHUNKS_PER_WRITE = 10_000
CLEAR_SCREEN = "\x1b[H\x1b[2J"


class Command(BaseCommand):
    """Dispatch to a subcommand and print its output."""

    help = "Inspect and manage queues, groups and messages."
    # The command must keep working, with its own exit codes, when a system check fails.
    requires_system_checks: list[str] = []  # noqa: RUF012 - Django's type
    sleep = staticmethod(time.sleep)

    def add_arguments(self, parser: CommandParser) -> None:
        """Add a subparser for each subcommand."""
        subparsers = parser.add_subparsers(
            dest="verb",
            metavar="SUBCOMMAND",
            help="One of the subcommands above. Use SUBCOMMAND --help to see its options.",
        )

        def add_subparser(name: str, description: str) -> CommandParser:
            # Omitting `help` keeps argparse from adding its own, ungrouped list of subcommands.
            return subparsers.add_parser(
                name,
                description=description,
                epilog=format_examples(name),
                formatter_class=HelpFormatter,
            )

        for subcommand in SUBCOMMANDS.values():
            subparser = add_subparser(subcommand.name, subcommand.help)
            subcommand.add_arguments(subparser)
            if subcommand.get_prompt:
                subparser.add_argument(
                    "--yes", action="store_true", help="Do not prompt for confirmation."
                )
            if subcommand in WRITE_SUBCOMMANDS:
                subparser.add_argument(
                    "--comment",
                    default="",
                    metavar="TEXT",
                    help="Reason to record in the audit log.",
                )
        doctor.add_arguments(
            add_subparser(
                DOCTOR,
                "Check the Redis servers and the queues' data, and optionally repair faults.",
            )
        )
        _add_watch_arguments(
            add_subparser(WATCH, "Show queue statistics and refresh them until interrupted.")
        )
        for subparser in subparsers.choices.values():
            _add_common_arguments(subparser)
            arguments.add_old_options(subparser)
        parser.formatter_class = HelpFormatter
        parser.description = f"{self.help}\n\n{format_overview(subparsers.choices)}"
        self._parser = parser

    def run_from_argv(self, argv: list[str]) -> None:
        """Run from the command line, with a distinct exit code for unexpected errors."""
        try:
            super().run_from_argv(argv)
        except CommandError as error:  # Django re-raises it with --traceback.
            traceback.print_exc()
            sys.exit(error.returncode)
        except Exception as error:
            if system.is_broken_pipe(error):
                redirect_to_devnull(sys.stdout)
                return
            traceback.print_exc()
            sys.exit(EXIT_INTERNAL_ERROR)

    @escaped_errors()
    def handle(self, *, verb: str | None, **options: Any) -> None:
        """Run the subcommand, translating queue errors to exit codes."""
        if verb is None:
            self.stdout.write(self._parser.format_help())
            self.stdout.flush()
            raise CommandError(
                f"Choose a subcommand, such as {', '.join(COMMON)}.", returncode=EXIT_USAGE
            )
        arguments.rename_old_options(options)
        arguments.reject_double_dash_values(options)
        arguments.reject_empty_values(options)
        arguments.normalize_ids(options)
        options["verb"] = verb
        with contextlib.redirect_stdout(sys.stderr):  # A print() must not corrupt the output.
            discover()
        try:
            if verb == DOCTOR:
                self._run_doctor(options)
                return
            queue = _resolve_queue(options["queue"])
            if verb == WATCH:
                self._watch(queue, options)
            else:
                self._run_subcommand(SUBCOMMANDS[verb], queue, options)
        except GroupQueueError as error:
            raise _command_error(error) from error

    def _run_subcommand(self, subcommand: Subcommand, queue: Queue, options: Options) -> None:
        try:
            result = self._handle_in_order(subcommand, queue, options)
        except InvalidArgument as error:  # For example, the queue has no schedule for a task.
            lines = [printable(str(error)), *describe_task_queues(queue.name, options)]
            raise CommandError("\n".join(lines), returncode=EXIT_USAGE) from error
        self._print(queue, result, as_json=options["json"])
        self._print_warnings(result)
        if result.exit_code:
            raise CommandError(result.error, returncode=result.exit_code)

    def _handle_in_order(self, subcommand: Subcommand, queue: Queue, options: Options) -> Output:
        """Finish any earlier jobs, ask for confirmation if necessary, and run a subcommand."""
        if subcommand.get_prompt and not options["yes"] and subcommand.needs_confirmation(options):
            # The prompt must describe the queue as those jobs leave it.
            if has_terminal() and (refusal := finish_earlier_jobs(queue, options)):
                return render_result(refusal)
            try:
                prompt = subcommand.get_prompt(queue, options)
            except CommandError as error:
                if error.returncode == EXIT_NOT_DONE:  # For example, `edit` found no message.
                    failure = render_result(ActionResult("not found", str(error)))
                    error.args = (point_to_other_queues(queue.name, options, failure).error,)
                raise
            _require_terminal(subcommand.name)
            if prompt:
                self._confirm(add_queue_to_prompt(queue.name, options, prompt))
        if refusal := finish_earlier_jobs(queue, options):
            return render_result(refusal)
        return point_to_other_queues(queue.name, options, subcommand.handle(queue, options))

    def _print_warnings(self, result: Output) -> None:
        for warning in result.warnings:
            self.stderr.write(f"Warning: {escape_output(warning)}", self.style.WARNING)

    def _run_doctor(self, options: Options) -> None:
        """Check the queues, repair them if requested, and report the remaining problems."""
        needs_confirmation = options["repair"] and not options["yes"]
        if needs_confirmation:
            _require_terminal(DOCTOR)
        names = [*options["queues"], *filter(None, [options["queue"]])]
        queues = [_resolve_queue(name) for name in dict.fromkeys(names or conf.configured_queues())]
        reports = [doctor.check(queue) for queue in queues]
        if needs_confirmation and (prompt := doctor.get_prompt(reports)):
            self.stderr.write(escape_output(doctor.format_reports(reports)), str)
            self._confirm(prompt)
        if options["repair"]:
            reports = [
                doctor.repair(queue, report) for queue, report in zip(queues, reports, strict=True)
            ]
        result = doctor.get_output(reports, options)
        self._write(json.dumps(result.document, indent=2) if options["json"] else result.text)
        self._print_warnings(result)
        if result.exit_code:
            raise CommandError(printable(result.error), returncode=result.exit_code)

    def _confirm(self, prompt: str) -> None:
        # Prompt on stderr so that stdout can be piped.
        self.stderr.write(f"{escape_output(prompt)} [y/N] ", str, ending="")
        self.stderr.flush()
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise CommandError("Not confirmed. Nothing was changed.", returncode=EXIT_NOT_DONE)

    def _watch(self, queue: Queue, options: Options) -> None:
        failure, iterations = None, 0
        with contextlib.suppress(KeyboardInterrupt):
            while True:
                failure = self._print_stats(queue, options)
                iterations += 1
                if iterations == options["count"]:
                    break
                self.sleep(options["every"])
        if failure:
            raise failure

    def _print_stats(self, queue: Queue, options: Options) -> CommandError | None:
        """Print the statistics once.

        Errors are returned instead of raised, so that `watch` keeps running.
        """
        try:
            result = point_to_other_queues(queue.name, options, stats(queue, options))
        except GroupQueueError as error:
            failure = _command_error(error)
            self.stderr.write(str(failure))
            return failure
        if self.stdout.isatty() and not options["json"]:
            self.stdout.write(CLEAR_SCREEN, ending="")
        self._print(queue, result, as_json=options["json"], indent=None)
        if result.exit_code:
            return CommandError(result.error, returncode=result.exit_code)
        return None

    def _print(
        self, queue: Queue, result: Output, *, as_json: bool, indent: int | None = 2
    ) -> None:
        if result.json_lines is not None:
            for line in result.json_lines:
                self.stdout.write(line)
            self.stdout.flush()
            return
        if not as_json:
            self._write(result.text)
            return
        # The encoder escapes non-ASCII characters, so this is safe in any terminal.
        chunks = json.JSONEncoder(indent=indent).iterencode(
            {"queue": queue.name, **result.document}
        )
        while text := "".join(itertools.islice(chunks, JSON_CHUNKS_PER_WRITE)):
            self.stdout.write(text, ending="")
        self.stdout.write()
        self.stdout.flush()

    def _write(self, text: str) -> None:
        if text:
            self.stdout.write(escape_for_stream(text, self.stdout))
            self.stdout.flush()


def _add_watch_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--every",
        type=arguments.interval,
        default=2.0,
        metavar="SECONDS",
        help="Number of seconds between updates (default: 2).",
    )
    parser.add_argument(
        "--count", type=arguments.positive_int, metavar="N", help="Exit after N updates."
    )


def _add_common_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "--queue", metavar="NAME", help='Name of the queue (default: "default", or the only queue).'
    )
    parser.add_argument("--json", action="store_true", help="Print the output as JSON.")
    # Accept Django's global options after the subcommand as well as before it.
    for name in ("--settings", "--pythonpath"):
        parser.add_argument(name, default=argparse.SUPPRESS, help=argparse.SUPPRESS)
    for name in ("--traceback", "--no-color", "--force-color"):
        parser.add_argument(
            name, action="store_true", default=argparse.SUPPRESS, help=argparse.SUPPRESS
        )
    parser.add_argument(
        "-v",
        "--verbosity",
        type=int,
        choices=range(4),
        default=argparse.SUPPRESS,
        help=argparse.SUPPRESS,
    )


def _require_terminal(subcommand: str) -> None:
    if not has_terminal():
        raise CommandError(
            f"{subcommand} requires confirmation, but stdin is not a terminal. Use --yes.",
            returncode=EXIT_USAGE,
        )


def _resolve_queue(requested: str | None) -> Queue:
    """Return the named queue, falling back to the default or only queue."""
    names = conf.configured_queues()
    name = names[0] if requested is None and len(names) == 1 else requested or "default"
    if name in names:
        return get_queue(name)
    problem = "No default queue" if requested is None else f"Unknown queue {printable(name)!r}"
    text = f"{problem}. Use --queue with one of: {', '.join(names)}."
    raise CommandError(text, returncode=EXIT_USAGE)


def _command_error(error: GroupQueueError) -> CommandError:
    is_usage_error = isinstance(error, ConfigurationError | InvalidMessage | InvalidArgument)
    # Server errors may include group names that contain control characters.
    text = printable(str(error))
    return CommandError(text, returncode=EXIT_USAGE if is_usage_error else EXIT_UNAVAILABLE)

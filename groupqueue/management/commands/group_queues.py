"""`group_queues`: look at queues and their groups, and put them right."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import time
import traceback
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser

from groupqueue import conf
from groupqueue.core.text import printable
from groupqueue.exceptions import (
    ConfigurationError,
    GroupQueueError,
    InvalidArgument,
    InvalidMessage,
)
from groupqueue.management import arguments
from groupqueue.management.base import (
    EXIT_FAULT,
    EXIT_NOT_DONE,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    Options,
    Output,
    Subcommand,
)
from groupqueue.management.output import write_into_nothing
from groupqueue.management.subcommands import doctor
from groupqueue.management.subcommands.audit_log import note_change
from groupqueue.management.subcommands.control import ACTING
from groupqueue.management.subcommands.inspection import LOOKING
from groupqueue.management.subcommands.stats import stats
from groupqueue.queues import Queue, get_queue

SUBCOMMANDS = {verb.name: verb for verb in (*LOOKING, *ACTING)}
DOCTOR = "doctor"
WATCH = "watch"
CLEAR_SCREEN = "\x1b[H\x1b[2J"


class Command(BaseCommand):
    """Parse the verb and its arguments, have it performed, and print its answer."""

    help = "Look at queues and their groups, and put them right."
    # The command must work, with its own exit codes, even when a check of the project fails.
    requires_system_checks: list[str] = []  # noqa: RUF012 - Django's type
    sleep = staticmethod(time.sleep)

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare each verb with its own arguments."""
        verbs = parser.add_subparsers(dest="verb", metavar="VERB", required=True)
        for verb in SUBCOMMANDS.values():
            of_verb = verbs.add_parser(verb.name, help=verb.help, description=verb.help)
            verb.add_arguments(of_verb)
            if verb.question:
                of_verb.add_argument("--yes", action="store_true", help="do not ask")
            if verb in ACTING:
                of_verb.add_argument("--why", default="", help="the reason, which others see")
            _add_common_arguments(of_verb)
        text = "examine queues and their servers, and mend what is wrong"
        of_doctor = verbs.add_parser(DOCTOR, help=text, description=text)
        doctor.add_arguments(of_doctor)
        _add_common_arguments(of_doctor)
        text = "show stats again and again, until Ctrl-C"
        of_watch = verbs.add_parser(WATCH, help=text, description=text)
        of_watch.add_argument(
            "--every", type=arguments.interval, default=2.0, metavar="SECONDS", help="interval (2)"
        )
        of_watch.add_argument("--count", type=arguments.count, help="end after so many times")
        _add_common_arguments(of_watch)

    def run_from_argv(self, argv: list[str]) -> None:
        """Run as a program; an unexpected error has an exit code of its own, too."""
        try:
            super().run_from_argv(argv)
        except CommandError as error:  # With --traceback Django does not catch it.
            traceback.print_exc()
            sys.exit(error.returncode)
        except BrokenPipeError:
            write_into_nothing(sys.stdout)
        except Exception:
            traceback.print_exc()
            sys.exit(EXIT_FAULT)

    def handle(self, *, verb: str, **options: Any) -> None:
        """Perform the verb; the exit code says how it went."""
        arguments.refuse_lost_values(options)
        arguments.refuse_empty_values(options)
        try:
            if verb == DOCTOR:
                self._examine(options)
                return
            queue = _queue(options["queue"])
            if verb == WATCH:
                self._watch(queue, options)
            else:
                self._perform(SUBCOMMANDS[verb], queue, options)
        except GroupQueueError as error:
            raise _command_error(error) from error

    def _perform(self, verb: Subcommand, queue: Queue, options: Options) -> None:
        if verb.question and not options["yes"] and verb.is_asking(options):
            question = verb.question(queue, options)
            _check_terminal(verb.name)
            if question:
                self._confirm(question)
        answer = verb.perform(queue, options)
        self._print(queue, answer, as_json=options["json"])
        try:
            note_change(queue, verb.name, options, answer)
        except GroupQueueError as error:
            self.stderr.write(printable(f"this was done, and is not in the log: {error}"))
        if answer.exit_code:
            raise CommandError(answer.error, returncode=answer.exit_code)

    def _examine(self, options: Options) -> None:
        """Examine queues; with --repair mend what can be mended, and say what is still wrong."""
        is_asking = options["repair"] and not options["yes"]
        if is_asking:
            _check_terminal(DOCTOR)
        named = [*options["queues"], *filter(None, [options["queue"]])]
        queues = [_queue(name) for name in dict.fromkeys(named or conf.configured_queues())]
        found = [doctor.examine(queue) for queue in queues]
        if is_asking and (question := doctor.question(found)):
            self.stderr.write(doctor.text(found), str)
            self._confirm(question)
        if options["repair"]:
            found = [doctor.mend(queue, each) for queue, each in zip(queues, found, strict=True)]
        answer = doctor.answer(found, options)
        self._write(json.dumps(answer.document, indent=2) if options["json"] else answer.text)
        if answer.exit_code:
            raise CommandError(printable(answer.error), returncode=answer.exit_code)

    def _confirm(self, question: str) -> None:
        # To stderr, as stdout is for the answer.
        self.stderr.write(f"{question} [y/N] ", str, ending="")
        self.stderr.flush()
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise CommandError("nothing was changed", returncode=EXIT_NOT_DONE)

    def _watch(self, queue: Queue, options: Options) -> None:
        problem, looks = None, 0
        with contextlib.suppress(KeyboardInterrupt):
            while True:
                problem = self._look(queue, options)
                looks += 1
                if looks == options["count"]:
                    break
                self.sleep(options["every"])
        if problem:
            raise problem

    def _look(self, queue: Queue, options: Options) -> CommandError | None:
        """Print stats once; return the error if that failed, as the next time may succeed."""
        try:
            answer = stats(queue, options)
        except GroupQueueError as error:
            problem = _command_error(error)
            self.stderr.write(str(problem))
            return problem
        if self.stdout.isatty() and not options["json"]:
            self.stdout.write(CLEAR_SCREEN, ending="")
        self._print(queue, answer, as_json=options["json"], indent=None)
        if answer.exit_code:
            return CommandError(answer.error, returncode=answer.exit_code)
        return None

    def _print(
        self, queue: Queue, answer: Output, *, as_json: bool, indent: int | None = 2
    ) -> None:
        text = answer.text
        if as_json:
            # json.dumps escapes all but ASCII, so the text is safe in any terminal and encoding.
            text = json.dumps({"queue": queue.name, **answer.document}, indent=indent)
        self._write(text)

    def _write(self, text: str) -> None:
        if text:
            encoding = getattr(self.stdout, "encoding", None) or "utf-8"
            self.stdout.write(text.encode(encoding, "backslashreplace").decode(encoding))
            self.stdout.flush()


def _add_common_arguments(parser: CommandParser) -> None:
    parser.add_argument("--queue", metavar="NAME", help="the queue; else the default or only one")
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    # Django expects its own options before the verb, but people write them behind it.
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


def _check_terminal(verb: str) -> None:
    if not (sys.stdin and sys.stdin.isatty()):
        raise CommandError(
            f"{verb} does not ask when its input is no terminal: add --yes", returncode=EXIT_USAGE
        )


def _queue(given: str | None) -> Queue:
    """Return the queue of that name; without one the default or only one."""
    names = conf.configured_queues()
    name = names[0] if given is None and len(names) == 1 else given or "default"
    if name in names:
        return get_queue(name)
    problem = "say which queue" if given is None else f"there is no queue {printable(name)!r}"
    text = f"{problem}: --queue takes {' or '.join(names)}"
    raise CommandError(text, returncode=EXIT_USAGE)


def _command_error(error: GroupQueueError) -> CommandError:
    is_usage = isinstance(error, ConfigurationError | InvalidMessage | InvalidArgument)
    # A server's error may quote group ids, which may contain control characters.
    text = printable(str(error))
    return CommandError(text, returncode=EXIT_USAGE if is_usage else EXIT_UNAVAILABLE)

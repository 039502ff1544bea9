"""The verb `publish`: how do a payload, or those of a file, become messages, each once?"""

from __future__ import annotations

import argparse
import contextlib
import json
import re
import shutil
import string
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, BinaryIO, NamedTuple

from django.core.management.base import CommandError, CommandParser

from groupqueue.core.messages import Outgoing
from groupqueue.core.payload_types import PayloadMismatch
from groupqueue.exceptions import (
    GroupQueueError,
    InvalidArgument,
    InvalidMessage,
    PartlyPublished,
)
from groupqueue.handlers import get_handler
from groupqueue.management import arguments
from groupqueue.management.base import EXIT_NOT_DONE, EXIT_USAGE, Options, Output, Subcommand
from groupqueue.management.output import note
from groupqueue.management.subcommands.publish.checkpoints import Run, chunked, name_of_run
from groupqueue.management.subcommands.publish.readers import (
    InputFormat,
    InputRecord,
    layout_of,
    records,
)
from groupqueue.publishing import publish_and_count_duplicates, publish_many, validate_message
from groupqueue.queues import Queue

MESSAGES_AT_ONCE = 500
MOST_REFUSED_SHOWN = 20
A_DAY = 86_400.0


class Checked(NamedTuple):
    """What a file holds."""

    messages: int
    groups: int
    refused: Sequence[InputRecord]
    first: Outgoing | None

    @property
    def lines(self) -> int:
        """How many payloads it is meant to have."""
        return self.messages + len(self.refused)


def publish(queue: Queue, options: Options) -> Output:
    """Publish one payload, or those of a file."""
    if (options["payload"] is None) == (options["file"] is None):
        text = "give a PAYLOAD as JSON, or a --file; in a shell, JSON stands in single quotes"
        raise CommandError(text, returncode=EXIT_USAGE)
    if options["file"] is not None:
        with _opened(options["file"]) as file:
            try:
                return _publish_file(queue, options, file)
            finally:
                _tell("")
    try:
        payload = json.loads(options["payload"])
    except (ValueError, RecursionError) as error:
        raise InvalidMessage(f"PAYLOAD is no JSON: {error}") from error
    message = _message(options, payload)
    if options["dry_run"]:
        validate_message(message, queue=queue.name)
        return _dry(Checked(1, 1, (), message), None)
    [identifier] = publish_many([message], queue=queue.name)
    return Output(
        document={"outcome": "ok", "published": 1, "group": message.group, "id": identifier},
        text=f"published message {identifier}",
    )


def _publish_file(queue: Queue, options: Options, file: BinaryIO) -> Output:
    """Check all of a file, then publish it, without what an earlier run has published."""
    layout = layout_of(
        file,
        name=options["file"],
        form=options["format"],
        encoding=options["encoding"],
        delimiter=options["delimiter"],
        header_line=options["header_line"],
        needed={
            *re.findall(r"\{([^{}.[!:]+)", options["group"] or ""),
            *(options["as_json"] or ()),
        },
    )
    if unknown := set(options["as_json"] or ()) - set(layout.columns):
        raise InvalidArgument(f"--as-json: there is no column {min(unknown)!r} in {layout}")
    checked = _check(queue, options, _records(file, layout, options))
    if checked.refused and not options["skip_refused"]:
        return _refused(checked, layout)
    if not checked.messages:
        text = f"there is nothing to publish in {layout}"
        return Output(
            document=_document("empty", checked, 0), text="", error=text, exit_code=EXIT_NOT_DONE
        )
    way = "".join(f"\0{options[name] or ''}" for name in ("topic", "group", "run"))
    refused = {record.line for record in checked.refused}
    run = Run(
        queue.name,
        way,
        name_of_run(file, way),
        by_content=bool(refused),
        records=lambda: _without(_records(file, layout, options), refused),
        message=lambda payload, key: _message(options, payload, key=key),
    )
    if not options["dry_run"]:
        return _send(run, options, checked, layout)
    try:
        return _dry(checked, layout, (run.mended(lines=checked.lines) or run).count_published())
    except GroupQueueError as error:  # a file can be checked without a server
        return _dry(checked, layout, doubt=f"what was published before is unknown: {error}")


def _begun(run: Run, options: Options, checked: Checked) -> Run:
    """Return the run that a file belongs to: its own, or that of the file before it was mended."""
    # Only Redis knows. So a file needs it even with an outbox, or a mended one would be doubled.
    if earlier := run.mended(lines=checked.lines):
        return earlier
    if checked.refused:
        seconds = options["remember"]
        run.await_mending(messages=checked.messages, lines=checked.lines, seconds=seconds)
    return run


def _send(run: Run, options: Options, checked: Checked, layout: InputFormat) -> Output:
    done, known, line = 0, 0, next(run.records()).line
    try:
        for chunk in chunked(_begun(run, options, checked).messages(), MESSAGES_AT_ONCE):
            line = chunk[0][0]
            known += publish_and_count_duplicates(
                [message for _, message in chunk], queue=run.queue
            )
            done += len(chunk)
            _tell(f"{done:,} of {checked.messages:,} messages")
    except KeyboardInterrupt:
        return _broken_off(done, known, line, layout, "interrupted")
    except (GroupQueueError, PartlyPublished) as error:
        return _broken_off(done, known, line, layout, str(error))
    text = f"published {done - known:,} messages in {checked.groups:,} groups"
    if known:
        text += f"; {known:,} were published before: --run NAME publishes them once more"
    if checked.refused:
        text += f"; {len(checked.refused):,} {layout.unit}s were refused"
    if (
        checked.lines == 1
        and checked.first
        and isinstance(checked.first.payload, list)
        and not (options["format"] or layout.is_array)
    ):
        text += "; its payload is an array: --format array makes a message of each item"
    return Output(document=_document("ok", checked, done - known, known), text=text)


# Messages -------------------------------------------------------------------------------


def _message(options: Options, payload: Any, *, key: str | None = None) -> Outgoing:
    return Outgoing(
        options["topic"],
        payload,
        group=None if options["no_group"] else _filled(options["group"], payload),
        dedup_key=key,
        dedup_by="key" if key else None,
        dedup_window=options["remember"] if key else None,
    )


class _Filling(string.Formatter):
    """Fills in what can name a group: texts and whole numbers."""

    def format_field(self, value: Any, format_spec: str) -> str:
        """Refuse what would give the same group to payloads that have nothing in common."""
        if type(value) not in (str, int) or value == "":
            raise InvalidMessage(f"a group cannot be named after {value!r}")
        return str(super().format_field(value, format_spec))


def _filled(template: str, payload: Any) -> str:
    """Return a group's name, with values of the payload for the names in braces."""
    fields = payload if isinstance(payload, Mapping) else {}
    try:
        return _Filling().vformat(template, (), fields)
    except (LookupError, AttributeError, TypeError, ValueError) as error:
        known = ", ".join(map(str, fields)) or "no names"
        raise InvalidMessage(
            f"the group {template!r} cannot be filled in ({error}); the payload has {known}"
        ) from error


def _check(queue: Queue, options: Options, found: Iterator[InputRecord]) -> Checked:
    handler = get_handler(options["topic"])
    read, count, groups, refused, first = handler and handler.read_payload, 0, set(), [], None
    for record in found:
        fault = record.fault
        try:
            if not fault:
                message = _message(options, record.payload)
                validate_message(message, queue=queue.name)
                if read:
                    read(record.payload)
                groups.add(message.group or record.line)
                first, count = first or message, count + 1
        except (InvalidMessage, PayloadMismatch) as error:
            fault = str(error)
        if fault:
            refused.append(InputRecord(record.line, None, fault))
        if (count + len(refused)) % MESSAGES_AT_ONCE == 0:
            _tell(f"{count + len(refused):,} messages looked at")
    return Checked(count, len(groups), refused, first)


def _records(file: BinaryIO, layout: InputFormat, options: Options) -> Iterator[InputRecord]:
    return records(file, layout, as_json=options["as_json"] or ())


def _without(found: Iterator[InputRecord], refused: set[int]) -> Iterator[InputRecord]:
    return (record for record in found if record.line not in refused)


@contextlib.contextmanager
def _opened(name: str) -> Iterator[BinaryIO]:
    """Open a file that is read several times; `-` is the standard input."""
    try:
        with tempfile.TemporaryFile() if name == "-" else open(name, "rb") as file:
            if name == "-":
                shutil.copyfileobj(sys.stdin.buffer, file)
            yield file
    except OSError as error:
        raise CommandError(f"{name}: {error.strerror}", returncode=EXIT_USAGE) from error


# Answers --------------------------------------------------------------------------------


def _tell(progress: str) -> None:
    """Show how far the command is, in place of what it said before."""
    if sys.stderr.isatty():
        sys.stderr.write(f"\r\x1b[K{progress}")
        sys.stderr.flush()


def _document(outcome: str, checked: Checked, published: int, known: int = 0) -> dict[str, Any]:
    return {
        "outcome": outcome,
        "published": published,
        "published_before": known,
        "refused": [{"line": each.line, "why": each.fault} for each in checked.refused],
    }


def _refused(checked: Checked, layout: InputFormat) -> Output:
    shown = [f"{layout.unit} {each.line}: {note(each.fault, 200)}" for each in checked.refused]
    more = len(shown) - MOST_REFUSED_SHOWN
    shown[MOST_REFUSED_SHOWN:] = [f"and {more:,} more"] if more > 0 else []
    return Output(
        document=_document("refused", checked, 0),
        text="",
        error="\n".join(
            [*shown, "nothing was published; --skip-refused publishes the other lines"]
        ),
        exit_code=EXIT_NOT_DONE,
    )


def _dry(
    checked: Checked, layout: InputFormat | None, known: int = 0, *, doubt: str = ""
) -> Output:
    lines = [f"would publish {checked.messages - known:,} messages in {checked.groups:,} groups"]
    if known or doubt:
        lines[0] += f"; {doubt or f'{known:,} were published before'}"
    if layout:
        lines.insert(0, str(layout))
    if checked.first:
        payload = json.dumps(checked.first.payload, ensure_ascii=False)
        lines.append(f"the first one in group {checked.first.group}: {note(payload, 500)}")
    return Output(document=_document("dry run", checked, 0, known), text="\n".join(lines))


def _broken_off(done: int, known: int, line: int, layout: InputFormat, why: str) -> Output:
    text = (
        f"broke off at {layout.unit} {line}: {why}\nRun the same command again: it leaves out what"
        " was published"
    )
    return Output(
        document={"outcome": "interrupted", "published": done - known, "line": line},
        text="",
        error=text,
        exit_code=EXIT_NOT_DONE,
    )


def _delimiter(text: str) -> str:
    found = {"tab": "\t", "\\t": "\t"}.get(text, text)
    if len(found) != 1 or found in '"\r\n':
        raise argparse.ArgumentTypeError(f"{text!r} is neither one character such as ; nor tab")
    return found


def _remembered(text: str) -> float:
    seconds = arguments.length(text)
    if seconds < 1:
        raise argparse.ArgumentTypeError(
            f"{text!r} is less than a second; --run NAME publishes a file once more"
        )
    return seconds


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument("topic", metavar="TOPIC", help="names the handler")
    parser.add_argument("payload", metavar="PAYLOAD", nargs="?", help="one payload, as JSON")
    group = parser.add_mutually_exclusive_group(required=True)
    group.add_argument("--group", help="such as order-17, or order-{number} with the payload's own")
    group.add_argument("--no-group", action="store_true", help="in no order")
    parser.add_argument("--file", help="payloads as JSON or CSV; - is the standard input")
    parser.add_argument(
        "--format", choices=("lines", "array", "csv"), help="of the file; else its name decides"
    )
    parser.add_argument("--encoding", help="of a file that is not UTF-8, such as cp1252")
    parser.add_argument(
        "--delimiter",
        type=_delimiter,
        help="between the cells of a row, such as ; or tab; else it is found out",
    )
    parser.add_argument(
        "--header-line",
        type=int,
        metavar="NUMBER",
        help="the line that names the columns; else it is found out",
    )
    parser.add_argument(
        "--as-json",
        action="append",
        metavar="COLUMN",
        help="a column of numbers or other JSON, not of text; may be repeated",
    )
    parser.add_argument("--dry-run", action="store_true", help="check everything, publish nothing")
    parser.add_argument(
        "--skip-refused", action="store_true", help="publish a file without the lines refused"
    )
    parser.add_argument(
        "--run", metavar="NAME", help="another name publishes the same file once more"
    )
    parser.add_argument(
        "--remember",
        type=_remembered,
        default=A_DAY,
        metavar="LENGTH",
        help="how long a file's messages are known, should it be published again (1d)",
    )


PUBLISH = Subcommand(
    name="publish",
    help="publish a payload, or those of a file",
    perform=publish,
    add_arguments=_add_arguments,
)

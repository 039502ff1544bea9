"""Publish a single payload or a file of payloads from the command line."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import itertools
import json
import re
import shutil
import string
import sys
import tempfile
from collections.abc import Iterator, Mapping
from typing import Any, BinaryIO, NamedTuple

from django.core.management.base import CommandError, CommandParser

from groupqueue.conf import get_config
from groupqueue.core.messages import Outgoing
from groupqueue.core.payload_types import PayloadMismatch, get_field_names
from groupqueue.core.text_formatting import printable
from groupqueue.exceptions import (
    GroupQueueError,
    InvalidArgument,
    InvalidMessage,
    PartlyPublished,
)
from groupqueue.handlers import get_handler
from groupqueue.management import arguments
from groupqueue.management.base import (
    EXIT_NOT_DONE,
    EXIT_USAGE,
    Options,
    Output,
    Subcommand,
    audited,
)
from groupqueue.management.output import StreamedList, excerpt, pluralize, show_progress
from groupqueue.management.subcommands.publish.column_hints import suggest_as_json
from groupqueue.management.subcommands.publish.deduplication import Run, chunked, get_run_name
from groupqueue.management.subcommands.publish.incremental_readers import get_max_record_length
from groupqueue.management.subcommands.publish.readers import (
    InputFormat,
    InputRecord,
    detect_format,
    match_columns,
    read_records,
)
from groupqueue.management.subcommands.publish.row_warnings import find_suspicious_rows
from groupqueue.management.subcommands.publish.scratch import ScratchTable
from groupqueue.publishing import publish_and_count_duplicates, publish_many, validate_message
from groupqueue.queues import Queue

BATCH_SIZE = 500
MAX_ERRORS_SHOWN = 20
MAX_GROUPS_COUNTED = 10_000
DEFAULT_DEDUP_WINDOW_SECONDS = 86_400.0


class FileSummary(NamedTuple):
    """The result of validating an input file."""

    messages: int
    groups: int | None
    """The number of groups, or None if there are more than `MAX_GROUPS_COUNTED`."""
    rejected: ScratchTable
    """The error for each invalid line."""
    first: Outgoing | None

    @property
    def lines(self) -> int:
        """The total number of records, valid or not."""
        return self.messages + len(self.rejected)


@audited
def publish(queue: Queue, options: Options) -> Output:
    """Publish a single payload or a file of payloads."""
    if (options["payload"] is None) == (options["file"] is None):
        text = (
            "Provide either PAYLOAD or --file. In a shell, put the JSON payload in single quotes."
        )
        raise CommandError(text, returncode=EXIT_USAGE)
    if options["file"] is not None:
        with _open_input(options["file"]) as file:
            try:
                return _publish_file(queue, options, file)
            finally:
                show_progress("")
    try:
        payload = json.loads(options["payload"])
    except (ValueError, RecursionError) as error:
        raise InvalidMessage(f"PAYLOAD is not valid JSON: {error}") from error
    message = _build_message(options, payload)
    if options["dry_run"]:
        validate_message(message, queue=queue.name)
        return _dry_run_output(FileSummary(1, 1, ScratchTable(), message), None)
    [message_id] = publish_many([message], queue=queue.name)
    return Output(
        document={"outcome": "ok", "published": 1, "group": message.group, "id": message_id},
        text=f"published message {message_id}",
    )


def _publish_file(queue: Queue, options: Options, file: BinaryIO) -> Output:
    """Validate the whole file, then publish the messages that aren't published yet."""
    group_columns = sorted(set(re.findall(r"\{([^{}.[!:]+)", options["group"] or "")))
    required_columns = {*group_columns, *(options["as_json"] or ())}
    input_format = detect_format(
        file,
        name=options["file"],
        format_name=options["format"],
        encoding=options["encoding"],
        delimiter=options["delimiter"],
        header_line=options["header_line"],
        required_columns=required_columns,
        max_length=_get_max_length(queue),
    )
    if unknown := set(options["as_json"] or ()) - set(input_format.columns):
        raise InvalidArgument(
            f"--as-json: unknown column {min(unknown)!r} (the file was read as {input_format})"
        )
    if input_format.delimiter:
        input_format = _match_payload_type(queue, options, file, input_format, required_columns)
    summary = _validate_records(queue, options, _read(queue, file, input_format, options))
    hints = _get_hints(queue, options, file, input_format) if summary.rejected else []
    if summary.rejected and not options["skip_refused"]:
        return _rejected_output(summary, input_format, hints)
    if not summary.messages:
        reason = printable(f"nothing to publish (the file was read as {input_format})")
        text = "\n".join([reason, *hints])
        return Output(
            document=_document("empty", summary, 0), text="", error=text, exit_code=EXIT_NOT_DONE
        )
    scope = "".join(f"\0{options[name] or ''}" for name in ("topic", "group", "run"))
    run = Run(
        queue.name,
        scope,
        get_run_name(file, scope),
        by_content=bool(summary.rejected),
        records=lambda: (
            record
            for record in _read(queue, file, input_format, options)
            if summary.rejected.get(record.line) is None
        ),
        build_message=lambda payload, key: _build_message(options, payload, key=key),
    )
    rows, omitted = find_suspicious_rows(
        run.records(), group_columns, is_table=bool(input_format.delimiter), limit=MAX_ERRORS_SHOWN
    )
    warnings = [excerpt(f"{input_format.unit} {line}: {text}", 200) for line, text in rows]
    if omitted:
        warnings.append(f"and {omitted:,} more")
    output = _send_or_preview(run, options, summary, input_format)
    if not warnings:
        return output
    shown = [{"line": line, "why": text} for line, text in rows]
    document = {**output.document, "warnings": shown, "warnings_omitted": omitted}
    return dataclasses.replace(output, document=document, warnings=tuple(warnings))


def _match_payload_type(
    queue: Queue, options: Options, file: BinaryIO, input_format: InputFormat, required: set[str]
) -> InputFormat:
    """Match column names to the handler's payload fields, ignoring upper and lower case.

    The columns are only renamed if doing so increases the number of valid rows.
    """
    handler = get_handler(options["topic"])
    names = get_field_names(handler.function) if handler else set()
    columns = match_columns(input_format.columns, names | required)
    if columns == input_format.columns:
        return input_format

    def count_valid(candidate: InputFormat) -> int:
        return _validate_records(queue, options, _read(queue, file, candidate, options)).messages

    # The payload type may already accept the original column names through aliases.
    return max(input_format, input_format._replace(columns=columns), key=count_valid)


def _get_hints(
    queue: Queue, options: Options, file: BinaryIO, input_format: InputFormat
) -> list[str]:
    handler = get_handler(options["topic"])
    if not (input_format.delimiter and handler and handler.read_payload):
        return []
    # If no row is valid with either spelling, `_match_payload_type` has kept the file's own.
    matched = match_columns(input_format.columns, get_field_names(handler.function))
    for columns in (matched, input_format.columns):
        records = _read(queue, file, input_format._replace(columns=columns), options)
        if hints := suggest_as_json(records, handler.read_payload, options["as_json"] or ()):
            return hints
    return []


def _send_or_preview(
    run: Run, options: Options, summary: FileSummary, input_format: InputFormat
) -> Output:
    if not options["dry_run"]:
        return _send(run, options, summary, input_format)
    try:
        return _dry_run_output(
            summary, input_format, (run.find_original(lines=summary.lines) or run).count_published()
        )
    except GroupQueueError as error:  # A dry run also works without a server.
        return _dry_run_output(
            summary, input_format, warning=f"could not check for duplicates: {error}"
        )


def _start_run(run: Run, options: Options, summary: FileSummary) -> Run:
    """Return the `Run` to use for publishing the file.

    If the file is a corrected version of one that was published earlier, the earlier run is
    continued. Otherwise, `run` is started.
    """
    # Redis is required even with an outbox, to avoid duplicates when a corrected file is published.
    if earlier := run.find_original(lines=summary.lines):
        return earlier
    if summary.rejected:
        seconds = options["remember"]
        run.save_bookmark(messages=summary.messages, lines=summary.lines, seconds=seconds)
    return run


def _send(run: Run, options: Options, summary: FileSummary, input_format: InputFormat) -> Output:
    done, duplicates, line = 0, 0, next(run.records()).line
    try:
        for chunk in chunked(_start_run(run, options, summary).messages(), BATCH_SIZE):
            line = chunk[0][0]
            duplicates += publish_and_count_duplicates(
                [message for _, message in chunk], queue=run.queue
            )
            done += len(chunk)
            show_progress(f"{done:,} of {summary.messages:,} messages")
    except KeyboardInterrupt:
        return _interrupted_output(done, duplicates, line, input_format, "interrupted")
    except (GroupQueueError, PartlyPublished) as error:
        return _interrupted_output(done, duplicates, line, input_format, str(error))
    text = f"published {_format_counts(done - duplicates, summary)}"
    if duplicates:
        text += (
            f"; skipped {duplicates:,} already published"
            " (to publish them again, use --run with a new name)"
        )
    if summary.rejected:
        text += f"; rejected {input_format.unit}s: {len(summary.rejected):,}"
    if (
        summary.lines == 1
        and summary.first
        and isinstance(summary.first.payload, list)
        and not (options["format"] or input_format.is_array)
    ):
        text += "; the payload is an array (use --format array to publish each item separately)"
    return Output(document=_document("ok", summary, done - duplicates, duplicates), text=text)


# Messages -------------------------------------------------------------------------------


def _build_message(options: Options, payload: Any, *, key: str | None = None) -> Outgoing:
    return Outgoing(
        options["topic"],
        payload,
        group=None if options["no_group"] else _format_group(options["group"], payload),
        dedup_key=key,
        dedup_by="key" if key else None,
        dedup_window=options["remember"] if key else None,
    )


class _GroupFormatter(string.Formatter):
    """Formats group name templates, accepting only non-empty strings and integers."""

    def format_field(self, value: Any, format_spec: str) -> str:
        """Format a field, which must be a non-empty string or an integer.

        Values such as None are rejected because they would put unrelated payloads in one group.
        """
        if type(value) not in (str, int) or value == "":
            raise InvalidMessage(
                "a field used in the group name must be a non-empty string or an integer, got"
                f" {value!r}"
            )
        return str(super().format_field(value, format_spec))


def _format_group(template: str, payload: Any) -> str:
    """Replace the placeholders in a group name template with payload fields."""
    fields = payload if isinstance(payload, Mapping) else {}
    try:
        return _GroupFormatter().vformat(template, (), fields)
    except (LookupError, AttributeError, TypeError, ValueError) as error:
        available = ", ".join(map(str, fields)) or "none"
        raise InvalidMessage(
            f"cannot build a group name from the template {template!r} ({error}); payload fields:"
            f" {available}"
        ) from error


def _validate_records(
    queue: Queue, options: Options, records: Iterator[InputRecord]
) -> FileSummary:
    handler = get_handler(options["topic"])
    read_payload = handler and handler.read_payload
    groups: set[str | None] = set()
    count, rejected, first = 0, ScratchTable(), None
    for number, record in enumerate(records, 1):
        problem = record.error
        try:
            if not problem:
                message = _build_message(options, record.payload)
                validate_message(message, queue=queue.name)
                if read_payload:
                    read_payload(record.payload)
                if len(groups) <= MAX_GROUPS_COUNTED:
                    groups.add(message.group)
                first, count = first or message, count + 1
        except (InvalidMessage, PayloadMismatch) as error:
            problem = str(error)
        if problem:
            rejected[record.line] = problem
        if number % BATCH_SIZE == 0:
            show_progress(f"{number:,} messages validated")
    if options["no_group"]:  # Each message gets its own group.
        return FileSummary(count, count, rejected, first)
    is_counted = len(groups) <= MAX_GROUPS_COUNTED
    return FileSummary(count, len(groups) if is_counted else None, rejected, first)


def _get_max_length(queue: Queue) -> int:
    return get_max_record_length(get_config(queue.name).max_payload_bytes)


def _read(
    queue: Queue, file: BinaryIO, input_format: InputFormat, options: Options
) -> Iterator[InputRecord]:
    return read_records(
        file, input_format, max_length=_get_max_length(queue), as_json=options["as_json"] or ()
    )


@contextlib.contextmanager
def _open_input(name: str) -> Iterator[BinaryIO]:
    """Open the input for repeated reading. Stdin and pipes are copied to a temporary file."""
    try:
        with contextlib.nullcontext(sys.stdin.buffer) if name == "-" else open(name, "rb") as file:
            if name != "-" and file.seekable():
                yield file
                return
            with tempfile.TemporaryFile() as copy:
                shutil.copyfileobj(file, copy)
                yield copy
    except OSError as error:
        raise CommandError(f"{printable(name)}: {error.strerror}", returncode=EXIT_USAGE) from error


# Output ---------------------------------------------------------------------------------


def _format_counts(messages: int, summary: FileSummary) -> str:
    groups = f"more than {MAX_GROUPS_COUNTED:,} groups"
    if summary.groups is not None:
        groups = pluralize(summary.groups, "group")
    return f"{pluralize(messages, 'message')} in {groups}"


def _document(
    outcome: str, summary: FileSummary, published: int, duplicates: int = 0
) -> dict[str, Any]:
    return {
        "outcome": outcome,
        "published": published,
        "published_before": duplicates,
        "refused": StreamedList(
            {"line": line, "why": error} for line, error in summary.rejected.items()
        ),
    }


def _rejected_output(summary: FileSummary, input_format: InputFormat, hints: list[str]) -> Output:
    shown = itertools.islice(summary.rejected.items(), MAX_ERRORS_SHOWN)
    lines = [f"{input_format.unit} {line}: {excerpt(error, 200)}" for line, error in shown]
    if omitted := len(summary.rejected) - len(lines):
        lines.append(f"and {omitted:,} more")
    return Output(
        document=_document("refused", summary, 0),
        text="",
        error="\n".join(
            [
                *lines,
                *hints,
                "Nothing was published. Correct the file, and repeat the command. --skip-refused"
                " publishes only the valid lines, so the others go last in their groups if you"
                " publish them later.",
            ]
        ),
        exit_code=EXIT_NOT_DONE,
    )


def _dry_run_output(
    summary: FileSummary,
    input_format: InputFormat | None,
    duplicates: int = 0,
    *,
    warning: str = "",
) -> Output:
    lines = [f"would publish {_format_counts(summary.messages - duplicates, summary)}"]
    if duplicates or warning:
        lines[0] += f"; {warning or f'{duplicates:,} already published'}"
    if input_format:
        lines.insert(0, str(input_format))
    if summary.first:
        payload = json.dumps(summary.first.payload, ensure_ascii=False)
        lines.append(f"first message (group {summary.first.group}): {excerpt(payload, 500)}")
    text = "\n".join(map(printable, lines))
    return Output(document=_document("dry run", summary, 0, duplicates), text=text)


def _interrupted_output(
    done: int, duplicates: int, line: int, input_format: InputFormat, reason: str
) -> Output:
    text = (
        f"Stopped at {input_format.unit} {line}: {printable(reason)}\nRun the same command again to"
        " continue. Messages that were already published will be skipped."
    )
    return Output(
        document={"outcome": "interrupted", "published": done - duplicates, "line": line},
        text="",
        error=text,
        exit_code=EXIT_NOT_DONE,
    )


def _delimiter(text: str) -> str:
    delimiter = {"tab": "\t", "\\t": "\t"}.get(text, text)
    if len(delimiter) != 1 or delimiter in '"\r\n':
        raise argparse.ArgumentTypeError(
            f"must be a single character (such as ';') or the word 'tab', got {text!r}"
        )
    return delimiter


def _dedup_window(text: str) -> float:
    seconds = arguments.duration(text)
    if seconds < 1:
        raise argparse.ArgumentTypeError(
            f"must be at least 1 second, got {text!r}. If you are trying to turn off duplicate"
            " detection to publish a file again, use --run with a new name"
        )
    return seconds


def _add_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "topic", metavar="TOPIC", help="The topic to publish to. It determines which handler runs."
    )
    parser.add_argument("payload", metavar="PAYLOAD", nargs="?", help="A single payload, as JSON.")
    group = parser.add_mutually_exclusive_group(required=True)
    group.add_argument(
        "--group",
        help="A group name, or a template that uses payload fields, such as order-{number}.",
    )
    group.add_argument(
        "--no-group",
        action="store_true",
        help="Publish the messages without a group. Their order is not guaranteed.",
    )
    parser.add_argument(
        "--file", help="A JSON, JSON Lines or CSV file of payloads. Use - for stdin."
    )
    parser.add_argument(
        "--format",
        choices=("csv", "json", "jsonl", "lines", "array"),
        help="File format (default: detected from the name and content).",
    )
    parser.add_argument("--encoding", help="File encoding, such as cp1252 (default: UTF-8).")
    parser.add_argument(
        "--delimiter",
        type=_delimiter,
        help="CSV delimiter, such as ';' or 'tab'. Detected automatically by default.",
    )
    parser.add_argument(
        "--header-line",
        type=int,
        metavar="NUMBER",
        help="Line number of the CSV header. Detected automatically by default.",
    )
    parser.add_argument(
        "--as-json",
        action="append",
        metavar="COLUMN",
        help="Parse this CSV column as JSON, for example to get numbers instead of strings. Can be"
        " repeated.",
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="Validate the payloads without publishing them."
    )
    parser.add_argument(
        "--skip-refused",
        action="store_true",
        help="Skip invalid lines and publish the rest. If you publish those lines later, they go"
        " last in their groups.",
    )
    parser.add_argument(
        "--run",
        metavar="NAME",
        help="A name for this run of the command. Messages that were already published from the"
        " same file are skipped unless you use a new name.",
    )
    parser.add_argument(
        "--remember",
        type=_dedup_window,
        default=DEFAULT_DEDUP_WINDOW_SECONDS,
        metavar="DURATION",
        help="How long to remember published messages, so that they are skipped if the file is"
        " published again (default: 1d).",
    )


PUBLISH = Subcommand(
    name="publish",
    help="Publish a single payload or a file of payloads.",
    handle=publish,
    add_arguments=_add_arguments,
)

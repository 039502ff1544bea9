"""Format numbers, times and untrusted text as table cells.

Group names and errors are untrusted. Templates escape their HTML; this module escapes invisible
characters, such as control characters and bidirectional overrides.
"""

from __future__ import annotations

import datetime
import re
from dataclasses import dataclass, replace

from django.utils.formats import number_format
from django.utils.translation import gettext as _

from groupqueue.common import time_formats
from groupqueue.common.time_formats import format_exact_time, format_time
from groupqueue.core.display_names import abbreviate_group
from groupqueue.core.generated_groups import COALESCE_PREFIX, CONCURRENCY_PREFIX, is_generated
from groupqueue.core.text_formatting import printable, truncate
from groupqueue.reports.declared_tasks import is_declared_task
from groupqueue.reports.glossary import REASONS

MESSAGE_ID_LENGTH = 32
MAX_ID_LENGTH = 48
MAX_TEXT_LENGTH = 120
MAX_UNBROKEN_LENGTH = 18

EMPTY_VALUE = "—"

_GENERATED_GROUP = re.compile(rf"(?:{CONCURRENCY_PREFIX}|{COALESCE_PREFIX})[\w.:]*\w")


@dataclass(frozen=True, slots=True)
class Cell:
    """A table cell."""

    text: str
    title: str = ""
    """Details, shown on hover."""
    style: str = ""
    """CSS classes of the cell."""
    badge: str = ""
    """CSS classes of a badge around the text, if any."""
    link: str = ""
    percent: int | None = None
    """If set, a progress bar is shown before the text."""
    subject: Cell | None = None
    """For a call, the link to its task or topic. A row header shows it as a small tag."""

    @property
    def segments(self) -> list[str]:
        """The text, split at its dots if it is a long name that should wrap there."""
        is_long_name = self.style in ("path", "identifier") and self.has_long_word
        return self.text.split(".") if is_long_name else [self.text]

    @property
    def has_long_word(self) -> bool:
        """Whether the text has a word that may be too long to fit in a table cell."""
        return any(len(word) > MAX_UNBROKEN_LENGTH for word in self.text.split())


def count(number: float, *, link: str = "", warn: bool = False) -> Cell:
    """Return a cell for a count. Zero is greyed out, and `warn` highlights non-zero counts."""
    if not number:
        return Cell("0", style="number quiet")
    badge = "badge warning" if warn else ""
    return Cell(format_number(number), style="number", badge=badge, link=link)


def progress(done: float, total: float | None, text: str = "") -> Cell:
    """Return a cell for a task's progress, with a bar if the total is known."""
    amounts = format_number(round(done, 2))
    if total is not None:
        amounts += f" / {format_number(round(total, 2))}"
    percent = int(100 * min(1, done / total)) if total else None
    return Cell(f"{amounts} {printable(text)}".rstrip(), percent=percent)


def duration(seconds: float, *, warn: bool = False) -> Cell:
    """Return a cell for a duration, with the exact number of seconds as its tooltip."""
    exact = _("%(seconds)s s") % {"seconds": number_format(seconds, 3, force_grouping=True)}
    badge = "badge warning" if warn else ""
    return Cell(format_duration(seconds), title=exact, style="number", badge=badge)


def optional_duration(seconds: float) -> Cell:
    """Return a cell for a duration, or a dash for zero."""
    return duration(seconds) if seconds else Cell(EMPTY_VALUE, style="number quiet")


def since(then: datetime.datetime | None, now: datetime.datetime, *, suffix: str = "") -> Cell:
    """Return a cell for the time elapsed since `then`, with the timestamp as its tooltip."""
    if then is None:
        return Cell(EMPTY_VALUE, suffix, "number quiet")
    title = f"{format_exact_time(then)} {suffix}".rstrip()
    return Cell(format_duration((now - then).total_seconds()), title, "number")


def timestamp(value: datetime.datetime) -> Cell:
    """Return a cell for a timestamp, with milliseconds in its tooltip."""
    return Cell(format_time(value), format_exact_time(value))


def optional_timestamp(then: datetime.datetime | None) -> Cell:
    """Return a cell for a timestamp, or a dash for None."""
    return timestamp(then) if then else Cell(EMPTY_VALUE, style="quiet")


def ago(then: datetime.datetime | None) -> Cell:
    """Return a cell such as "5 s ago", measured by the local clock, or a dash for None."""
    cell = since(then, datetime.datetime.now(datetime.UTC))
    return replace(cell, text=_("%(time)s ago") % {"time": cell.text}) if then else cell


def identifier(text: str, *, link: str = "") -> Cell:
    """Return a cell for a truncated identifier, with the full value as its tooltip."""
    # A name that consists of whitespace would be invisible without quotes.
    escaped = repr(text) if text.isspace() else printable(text)
    return Cell(truncate(escaped, MAX_ID_LENGTH), escaped, "identifier", link=link)


def group(name: str, *, link: str = "") -> Cell:
    """Return a cell for a group. A generated group has a short label, and its name as a tooltip."""
    cell = identifier(name, link=link)
    if not is_generated(name):
        return cell
    key = name.removeprefix(CONCURRENCY_PREFIX)
    label = abbreviate_group(name, key if is_declared_task(key) else "")
    return replace(cell, text=identifier(label).text, style="path")


def action_text(text: str) -> Cell:
    """Return a cell for the description of an action, with labels for generated groups."""
    return replace(long_text(abbreviate_groups(text)), title=escape_lines(text))


def abbreviate_groups(text: str) -> str:
    """Replace the names of generated groups in a sentence with their labels."""
    return _GENERATED_GROUP.sub(lambda match: group(match.group()).text, text)


def reason(code: str) -> Cell:
    """Return a cell that says why a message failed permanently, with the code as its tooltip."""
    return Cell(str(REASONS[code]), title=code) if code in REASONS else long_text(code)


def message_id(text: str, *, link: str = "") -> Cell:
    """Return a cell that shows the end of a message id. The full id can be copied.

    The start of an id is a timestamp, which is the same for messages published together. The
    "message-id" style hides that part.
    """
    cell = identifier(text, link=link)
    return replace(cell, style="message-id") if len(text) == MESSAGE_ID_LENGTH else cell


def long_text(text: str) -> Cell:
    """Return a cell for text truncated to one line, with the full text as its tooltip."""
    full = escape_lines(text)
    return Cell(truncate(" ".join(full.split()), MAX_TEXT_LENGTH), full, "long-text")


def escape_lines(text: str) -> str:
    """Escape unprintable characters, preserving line breaks."""
    return "\n".join(printable(line) for line in text.splitlines())


def plain(text: str) -> Cell:
    """Return a cell for short text, or a dash if it is empty."""
    if not text:
        return Cell(EMPTY_VALUE, style="quiet")
    escaped = printable(text)
    short = truncate(escaped, MAX_ID_LENGTH)
    return Cell(short, title="" if short == escaped else escaped)


def format_number(number: float) -> str:
    """Format a number with localised thousands separators."""
    return number_format(number, force_grouping=True)


def format_megabytes(size_bytes: int) -> str:
    """Format a size in the unit of Redis's `maxmemory 100mb`."""
    return _("%s MB") % format_number(round(size_bytes / 2**20))


def format_duration(seconds: float) -> str:
    """Format a duration in the active language. Very short durations use milliseconds."""
    return time_formats.format_duration(seconds, localize=True, milliseconds=True)

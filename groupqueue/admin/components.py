"""Components that admin pages are built from. Each type of block has its own template.

Components hold plain text, and the templates escape its HTML. Only `ProblemRow.hint_html` builds
markup. Templates don't escape invisible characters, so pass untrusted text through `formatting` or
`printable()` first.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import ClassVar, NamedTuple

from django.utils.html import format_html_join

from groupqueue.admin.formatting import Cell

GRAPH_WIDTH = 720
GRAPH_HEIGHT = 120
MAX_PROBLEMS_EXPANDED = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Field:
    """A form field."""

    name: str
    label: str
    kind: str = "text"
    """The type of the input element. If `choices` is set, a select element is used instead."""
    value: str = ""
    choices: Sequence[tuple[str, str]] = ()
    suggestions: Sequence[tuple[str, str]] = ()
    """Like `choices`, for a text field that also accepts other values."""
    help_text: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Button:
    """An action button, rendered as its own form."""

    action: str
    label: str
    description: str
    group: str = ""
    """The group name, or empty for queue-wide actions. Percent-encoded, because browsers alter
    line endings and control characters in form values."""
    message_id: str = ""
    """The id of the message to act on, percent-encoded like `group`."""
    queue: str = ""
    """The queue to act on. Defaults to the page's queue."""
    confirmation: str = ""
    """The confirmation prompt, or empty if the action doesn't need one."""
    warnings: Sequence[str] = ()
    """Sentences that stand out below the confirmation prompt."""
    shown: str = ""
    """The encoded `Confirmation` of what the user is told; see `reports/effects.py`."""
    fields: Sequence[Field] = ()
    hidden: Mapping[str, str] = field(default_factory=dict)
    """Hidden fields to submit in addition to the queue, group and message. See `ActionForm`."""
    choices: Sequence[tuple[str, str]] = ()
    """The field name, if any, and the label of each submit button, if the dialog offers several.
    The first is the recommended one."""
    is_safe: bool = False
    """Whether the button is harmless, and so isn't styled as dangerous despite its prompt."""
    is_primary: bool = False
    """Whether the button stands out as the page's main action."""
    nonce: str = field(default_factory=lambda: secrets.token_hex(8), init=False, compare=False)
    """Identifies this rendering of the form, so that submitting it twice can be detected."""

    @property
    def dialog_id(self) -> str:
        """The HTML id of the dialog that shows the confirmation prompt."""
        return f"dialog-{self.nonce}"

    @property
    def accessible_name(self) -> str:
        """The name for assistive technology. Voice control needs it to start with the label."""
        if f"{self.description} ".startswith(f"{self.label} "):
            return self.description
        return f"{self.label}: {self.description}"

    @property
    def url_name(self) -> str:
        """The name of the URL that the form posts to."""
        return "admin:groupqueue_groupqueue_" + ("act" if self.group else "control")


class Column(NamedTuple):
    """A column heading."""

    text: str
    style: str = ""
    color: str = ""
    """The style of the column's `Segment`s, if any. The heading is marked with their colour."""
    link: str = ""
    """The URL that sorts the table by this column, if any."""
    order: str = ""
    """Either "ascending" or "descending" if the table is sorted by this column."""


class Segment(NamedTuple):
    """A part of a stacked bar. Its offset and width are SVG percentages."""

    style: str
    offset: str
    width: str


@dataclass(frozen=True, slots=True)
class Row:
    """A table row: a header cell followed by data cells."""

    header: Cell
    cells: Sequence[Cell]
    buttons: Sequence[Button] = ()
    samples: Sequence[Cell] = ()
    """Links to examples, listed under the header."""
    bar: Sequence[Segment] = ()
    """A stacked bar that is drawn along the bottom of the row."""
    key: str = ""
    """The value of the row's checkbox, if the table has `selection_actions`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """A table with a caption."""

    template: ClassVar = "groupqueue/admin/table.html"
    id: str
    caption: str
    columns: Sequence[Column]
    rows: Sequence[Row]
    total: Row | None = None
    note: str = ""
    previous_link: Cell | None = None
    next_link: Cell | None = None
    empty: str = ""
    """Shown in place of the table when it has no rows."""
    is_compact: bool = False
    """Whether the table fits in half of the page, and scrolls if it is long."""
    selection_actions: Sequence[tuple[str, str]] = ()
    """The (action, label) of each button that reloads the page with `action` and `selected`."""

    @property
    def has_buttons(self) -> bool:
        """Whether the table has a column for buttons."""
        return any(row.buttons for row in self.rows)

    @property
    def labelled_rows(self) -> list[tuple[Row, list[tuple[str, Cell]]]]:
        """The rows, each with a list of (column heading, cell) pairs.

        On narrow screens, each cell is displayed together with its column heading.
        """
        return [(row, self._label_cells(row)) for row in self.rows]

    @property
    def labelled_total(self) -> list[tuple[str, Cell]]:
        """The (heading, cell) pairs of the table's total row."""
        return self._label_cells(self.total) if self.total else []

    def _label_cells(self, row: Row) -> list[tuple[str, Cell]]:
        headings = [column.text for column in self.columns[1:]]  # The first is for `row.header`.
        if len(headings) != len(row.cells):  # The row shows an error instead of its values.
            headings = [""] * len(row.cells)
        return list(zip(headings, row.cells, strict=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class DefinitionList:
    """A list of labelled values."""

    template: ClassVar = "groupqueue/admin/definition_list.html"
    id: str
    caption: str
    rows: Sequence[tuple[str, Cell]]
    empty: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """A highlighted status message."""

    template: ClassVar = "groupqueue/admin/notice.html"
    text: str
    details: Sequence[str] = ()
    title: str = ""
    style: str = "warning"
    """One of `error`, `warning`, `success`, `info` or `quiet`."""
    is_headline: bool = False
    buttons: Sequence[Button] = ()
    links: Sequence[Cell] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Text:
    """Preformatted text, such as a payload or a traceback."""

    template: ClassVar = "groupqueue/admin/text.html"
    id: str
    caption: str
    text: str
    is_closed: bool = False
    """Whether the text is hidden until the user clicks the caption."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Controls:
    """A row of buttons outside a table."""

    template: ClassVar = "groupqueue/admin/controls.html"
    buttons: Sequence[Button]
    links: Sequence[Cell] = ()
    label: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepRow:
    """One of a group's steps."""

    call: Cell
    message_id: Cell
    style: str
    """Selects the step's marker and colour."""
    status: str
    facts: Sequence[Cell] = ()
    """Small print, such as when the step finished."""
    error: str = ""
    buttons: Sequence[Button] = ()
    links: Sequence[Cell] = ()
    texts: Sequence[Text] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class StepRun:
    """Consecutive steps, or a note about those that aren't listed."""

    rows: Sequence[StepRow] = ()
    summary: str = ""
    """If set, the rows are hidden until the user clicks this text."""
    note: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepList:
    """A group's steps, in order."""

    template: ClassVar = "groupqueue/admin/steps.html"
    runs: Sequence[StepRun]
    note: str = ""
    previous_link: Cell | None = None
    next_link: Cell | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Editor:
    """An action form that is always expanded. Pages with an editor don't auto-refresh."""

    template: ClassVar = "groupqueue/admin/editor.html"
    button: Button


@dataclass(frozen=True, slots=True, kw_only=True)
class Filter:
    """A form that filters the current page."""

    template: ClassVar = "groupqueue/admin/filter.html"
    fields: Sequence[Field]
    label: str
    clear_url: str
    """The URL of the unfiltered page."""
    id: str = ""
    """If set, the filtered page opens at the form instead of at its top."""
    hidden: Mapping[str, str] = field(default_factory=dict)
    """Parameters that the form keeps, although it has no fields for them."""


class Line(NamedTuple):
    """A data series in a graph."""

    label: str
    style: str
    points: str
    """SVG coordinates from left to right, as in "6.0,120.0 18.0,90.0"."""

    @property
    def area(self) -> str:
        """The points of the polygon between the line and the time axis."""
        x_values = [point.partition(",")[0] for point in self.points.split()]
        left = x_values[0]
        right = x_values[-1]
        return f"{left},{GRAPH_HEIGHT} {self.points} {right},{GRAPH_HEIGHT}"


class Plot(NamedTuple):
    """Data series that share a vertical axis. `ticks` lists the axis labels from top to bottom."""

    title: str
    ticks: Sequence[str]
    lines: Sequence[Line]


@dataclass(frozen=True, slots=True, kw_only=True)
class Graph:
    """A time series graph with a table of its data."""

    template: ClassVar = "groupqueue/admin/graph.html"
    id: str
    caption: str
    ranges: Sequence[Tab]
    """Links to the available time ranges."""
    plots: Sequence[Plot]
    intervals: Sequence[tuple[str, str]]
    """The axis label (usually empty) and tooltip of each interval, oldest first."""
    time_label: str
    table: Table

    @property
    def view_box(self) -> str:
        """The SVG viewBox of each plot."""
        return f"0 0 {GRAPH_WIDTH} {GRAPH_HEIGHT}"


class ProblemRow(NamedTuple):
    """An entry in a list of problems. `queue` is set if the list covers several queues."""

    level: str
    level_label: str
    text: str
    hint: str
    link: str
    queue: Cell | None

    @property
    def hint_html(self) -> str:
        """The escaped hint, with the commands in backticks marked up as code."""
        parts = self.hint.split("`")
        if len(parts) % 2 == 0:  # An error message can contain an unpaired backtick.
            parts = [self.hint]
        texts = parts[::2]
        commands = parts[1::2]
        pairs = zip_longest(texts, commands, fillvalue="")
        # Hints may contain untrusted text. format_html_join() escapes both parts of each pair.
        return format_html_join("", "{}<code>{}</code>", pairs)


@dataclass(frozen=True, slots=True, kw_only=True)
class ProblemList:
    """The conditions that need an operator's attention."""

    template: ClassVar = "groupqueue/admin/problems.html"
    rows: Sequence[ProblemRow]
    empty: str
    buttons: Sequence[Button] = ()

    @property
    def is_short(self) -> bool:
        """Whether there is room to show every hint."""
        return len(self.rows) <= MAX_PROBLEMS_EXPANDED


class Tab(NamedTuple):
    """A navigation link."""

    label: str
    url: str
    is_current: bool
    count_text: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Switch:
    """Links to the alternative views of a page."""

    template: ClassVar = "groupqueue/admin/switch.html"
    label: str
    tabs: Sequence[Tab]


@dataclass(frozen=True, slots=True, kw_only=True)
class Columns:
    """Blocks that are shown two to a row if there is room."""

    template: ClassVar = "groupqueue/admin/columns.html"
    blocks: Sequence[Block]
    style: str = ""


Block = (
    Columns
    | ProblemList
    | StepList
    | Switch
    | Table
    | DefinitionList
    | Notice
    | Text
    | Controls
    | Editor
    | Filter
    | Graph
)


def numeric(text: str, color: str = "") -> Column:
    """Return a right-aligned column for numbers."""
    return Column(text, "number", color)

"""What is a page made of? Blocks, each with a template of its own, and what is in them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

from groupqueue.admin.formatting import Cell

GRAPH_WIDTH, GRAPH_HEIGHT = 720, 120


@dataclass(frozen=True, slots=True, kw_only=True)
class Field:
    """What a form asks for."""

    name: str
    label: str
    kind: str = "text"
    """The type of the input element; with `choices` it is a list to choose from."""
    value: str = ""
    choices: Sequence[tuple[str, str]] = ()
    hint: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Button:
    """A button for a group, a queue or many groups; each is a form of its own."""

    action: str
    label: str
    description: str
    group: str = ""
    """The group id, or empty for more than one group. It is percent-encoded, as a browser changes
    line ends and control characters in a form."""
    message_id: str = ""
    question: str = ""
    """The question before the action; empty if it needs no confirmation."""
    fields: Sequence[Field] = ()
    """What is to be said with it."""
    hidden: Mapping[str, str] = field(default_factory=dict)
    """What is sent with it beside the queue, the group and the message."""
    is_harmless: bool = False
    """Whether it needs no colour of warning, though it asks."""

    @property
    def view(self) -> str:
        """The name of the URL that the form is sent to."""
        return "admin:groupqueue_groupqueue_" + ("act" if self.group else "control")


class Column(NamedTuple):
    """One column's heading."""

    text: str
    style: str = ""


@dataclass(frozen=True, slots=True)
class Row:
    """One row: its header, and a cell for every other column."""

    header: Cell
    cells: Sequence[Cell]
    buttons: Sequence[Button] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """Rows under a heading."""

    template: ClassVar = "groupqueue/admin/table.html"
    id: str
    caption: str
    columns: Sequence[Column]
    rows: Sequence[Row]
    total: Row | None = None
    note: str = ""
    more: Cell | None = None
    """The link to what follows."""
    empty: str = ""
    """Shown in place of the table when it has no rows."""

    @property
    def has_buttons(self) -> bool:
        """Whether the table has a column for buttons."""
        return any(row.buttons for row in self.rows)


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """Labels and what they stand for."""

    template: ClassVar = "groupqueue/admin/facts.html"
    id: str
    caption: str
    rows: Sequence[tuple[str, Cell]]
    empty: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """What comes first, as it matters most."""

    template: ClassVar = "groupqueue/admin/notice.html"
    text: str
    more: Sequence[str] = ()
    title: str = ""
    style: str = "stopped"
    """`trouble`, `stopped` or `good`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Text:
    """A text of many lines, such as a payload or a traceback."""

    template: ClassVar = "groupqueue/admin/text.html"
    id: str
    caption: str
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Controls:
    """Buttons that stand by themselves."""

    template: ClassVar = "groupqueue/admin/controls.html"
    buttons: Sequence[Button]


@dataclass(frozen=True, slots=True, kw_only=True)
class Filter:
    """A form that asks for the same page with other contents."""

    template: ClassVar = "groupqueue/admin/filter.html"
    fields: Sequence[Field]
    label: str
    cleared: str
    """The address of the page without any choice."""


class Line(NamedTuple):
    """One line of a graph."""

    label: str
    style: str
    points: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Graph:
    """Lines over time, and the table behind them."""

    template: ClassVar = "groupqueue/admin/graph.html"
    id: str
    caption: str
    lines: Sequence[Line]
    span: str
    """What the axes are."""
    table: Table

    @property
    def box(self) -> str:
        """The part of the plane that is shown; a line has some width."""
        return f"0 -2 {GRAPH_WIDTH} {GRAPH_HEIGHT + 4}"


Block = Table | Facts | Notice | Text | Controls | Filter | Graph


def numeric(text: str) -> Column:
    """Return a column of numbers."""
    return Column(text, "number")

"""Parse admin pages into tables, forms and tags for assertions.

Tables outside a <section>, such as the one in the admin's sidebar, are ignored.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from html.parser import HTMLParser
from typing import NamedTuple

from django.http import HttpResponse

Attributes = dict[str, str | None]
VOID_TAGS = ("input", "link", "meta", "br", "wbr", "img", "path")


class Cell(NamedTuple):
    """A table cell's text and tooltip."""

    text: str
    title: str


@dataclass
class Form:
    """A form with its hidden fields and the text on its button."""

    action: str
    method: str
    section: str
    fields: dict[str, str] = field(default_factory=dict)
    button: str = ""
    text: str = ""
    """All of its text, including a dialog's."""
    default_choice: dict[str, str] = field(default_factory=dict)
    """The field that its first named submit button adds."""

    def name(self) -> str:
        """Return the action name, which is the last segment of the form's URL."""
        return self.action.rstrip("/").rpartition("/")[2]


@dataclass
class Step:
    """A step on a group's page. `actions` has the names of its forms' actions."""

    call: str = ""
    status: str = ""
    facts: str = ""
    error: str = ""
    is_folded: bool = False
    actions: list[str] = field(default_factory=list)


class Page(HTMLParser):
    """A parsed admin page."""

    def __init__(self, response: HttpResponse) -> None:
        super().__init__(convert_charrefs=True)
        self.html = response.content.decode()
        self.tags: list[tuple[str, Attributes]] = []
        self.tables: dict[str, list[dict[str, Cell]]] = {}
        self.totals: dict[str, dict[str, Cell]] = {}
        self.captions: dict[str, str] = {}
        self.counters: dict[str, str] = {}
        self.forms: list[Form] = []
        self.steps: list[Step] = []
        self.notices: list[str] = []
        self.texts: dict[str, str] = {}
        self.inline: list[str] = []
        self._open: list[str] = []
        self._sections: list[str] = []
        self._columns: list[str] = []
        self._cells: list[Cell] | None = None
        self._text: str | None = None
        self._title = ""
        self._label = ""
        self._in_foot = False
        self._classes: list[list[str]] = []  # Those of each tag in `_open`.
        self.feed(self.html)
        self.close()

    @property
    def _section(self) -> str:
        return self._sections[-1] if self._sections else ""

    def actions(self) -> list[Form]:
        """Return the forms that act on groups."""
        return [form for form in self.forms if "/groups/" in form.action]

    def controls(self) -> list[Form]:
        """Return the forms that act on the whole queue."""
        return [form for form in self.forms if "/queue/" in form.action]

    def action(self, name: str, group: str) -> Form:
        """Return the form that performs the given action on a group."""
        (form,) = [
            form for form in self.actions() if form.name() == name and form.fields["group"] == group
        ]
        return form

    def groups(self, table: str) -> list[str]:
        """Return the untruncated group names in a table."""
        return [row["Group"].title for row in self.tables.get(table, [])]

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes: Attributes = dict(attrs)
        self.tags.append((tag, attributes))
        if tag not in VOID_TAGS:
            self._open.append(tag)
            self._classes.append((attributes.get("class") or "").split())
            self._start_component(tag, attributes)
        if tag == "section":
            self._sections.append(attributes.get("id") or "")
            self.texts[self._section] = ""
        elif tag == "thead" and self._section:
            self._columns = []
            self.tables[self._section] = []
        elif tag == "tfoot":
            self._in_foot = True
        elif tag == "tr":
            self._cells = []
        elif tag in ("th", "td", "caption", "dt", "dd"):
            self._text, self._title = "", attributes.get("title") or ""
        elif tag == "form":
            form = Form(
                attributes.get("action") or "", attributes.get("method") or "", self._section
            )
            self.forms.append(form)
        elif tag == "button" and "form" in self._open and (name := attributes.get("name")):
            form = self.forms[-1]
            form.default_choice = form.default_choice or {name: attributes.get("value") or ""}
        elif tag in ("input", "select") and "form" in self._open:
            self.forms[-1].fields[attributes.get("name") or ""] = attributes.get("value") or ""

    def handle_endtag(self, tag: str) -> None:
        if tag in self._open:
            while self._open.pop() != tag:
                pass
            del self._classes[len(self._open) :]
        if tag == "section":
            self._sections.pop()
        elif tag == "tfoot":
            self._in_foot = False
        elif tag == "caption" and self._section:
            self.captions[self._section] = " ".join((self._text or "").split())
            self._text = None
        elif tag == "dt":
            self._label, self._text = (self._text or "").strip(), None
        elif tag == "dd":
            self.counters[self._label], self._text = (self._text or "").strip(), None
        elif tag in ("th", "td") and self._cells is not None:
            self._cells.append(Cell(" ".join((self._text or "").split()), self._title))
            self._text = None
        elif tag == "tr" and self._cells is not None and self._section:
            self._end_row(self._cells)
            self._cells = None

    def handle_data(self, data: str) -> None:
        if self._section:
            self.texts[self._section] += data
        if self._text is not None:
            self._text += data
        if data.strip():
            self._add_component_text(data.strip())
        if self._open and self._open[-1] in ("script", "style") and data.strip():
            self.inline.append(data)
        if "form" in self._open:
            self.forms[-1].text += data
        if self._open and self._open[-1] == "button" and "form" in self._open:
            self.forms[-1].button += data.strip()

    def _is_in(self, name: str) -> bool:
        return any(name in classes for classes in self._classes)

    def _start_component(self, tag: str, attributes: Attributes) -> None:
        if "step" in self._classes[-1]:
            self.steps.append(Step(is_folded=self._is_in("fold")))
        elif "notice" in self._classes[-1]:
            self.notices.append("")
        elif tag == "form" and self._is_in("step"):
            self.steps[-1].actions.append(Form(attributes.get("action") or "", "", "").name())

    def _add_component_text(self, text: str) -> None:
        if self._is_in("notice") and not self._is_in("controls"):
            self.notices[-1] = f"{self.notices[-1]} {text}".lstrip()
        for name in ("call", "status", "facts", "error"):
            if self._is_in(f"step-{name}"):
                step = self.steps[-1]
                setattr(step, name, f"{getattr(step, name)} {text}".lstrip())

    def _end_row(self, cells: list[Cell]) -> None:
        if "thead" in self._open:
            self._columns = [cell.text for cell in cells]
            return
        row = dict(zip(self._columns, cells, strict=True))
        if self._in_foot:
            self.totals[self._section] = row
        else:
            self.tables[self._section].append(row)

"""Generate the API and command references from the docstrings and `--help`.

The text after a page's marker is replaced. With `--check`, outdated pages are only reported.
"""

from __future__ import annotations

import argparse
import ast
import functools
import importlib
import inspect
import itertools
import pkgutil
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import django
from django.conf import settings
from django.core.management import BaseCommand, load_command_class

from groupqueue.common.compat import RENAMES

PAGES = Path(__file__).parent.parent / "docs/reference"
MARKER = "<!-- `make reference` generates the rest of this page. -->\n"
# A module stands for those of its exports that no other section lists.
SECTIONS = {
    "Publishing": "publish publish_many apublish apublish_many Outgoing close aclose",
    "Handlers": "handler Delivery Message Handler middleware.Call Codec JSONCodec Content",
    "Queues": "get_queue Queue PartialQueue",
    "Transports": "RedisTransport AsyncRedisTransport Lease Settlement FetchResult Preference",
    "Exceptions": "groupqueue.exceptions",
    "Filters and results": "groupqueue",
    "Tasks": "groupqueue.tasks",
    "Testing": "groupqueue.testing",
}
WITH_INHERITED_MEMBERS = ("Handler", "Queue")
INTERNAL_MEMBERS = {
    "Delivery": "convert_payload get_call lease_key mark_lost reporter take_back task_result",
    "Handler": "check_arguments defers_once find_once_databases options read_payload resolve"
    " set_resolver variant",
}
LIST_SECTIONS = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}
MAX_SIGNATURE_LENGTH = 88

Function = ast.FunctionDef | ast.AsyncFunctionDef


def main() -> int:
    settings.configure(
        INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "groupqueue"]
    )
    django.setup()
    outdated = []
    for name, paragraphs in {
        "api.md": render_api(),
        "group-queues.md": render_command("group_queues"),
        "run-group-workers.md": render_command("run_group_workers"),
    }.items():
        old = (PAGES / name).read_text("utf-8")
        new = "\n".join([old[: old.index(MARKER)] + MARKER, *(f"{p}\n" for p in paragraphs if p)])
        if new != old and "--check" in sys.argv:
            outdated.append(name)
        elif new != old:
            (PAGES / name).write_text(new, "utf-8")
    if outdated:
        sys.stderr.write(f"Outdated: {', '.join(outdated)}. Run `make reference`.\n")
    return bool(outdated)


def render_api() -> Iterator[str]:
    seen: list[Any] = []
    for title, names in SECTIONS.items():
        yield f"## {title}"
        if names.startswith("groupqueue"):
            paths = [f"{names}.{name}" for name in list_exports(names)]
            yield f"Import these from `{names}`."
        else:
            paths = [f"groupqueue.{name}" for name in names.split()]
        for path in paths:
            value = pkgutil.resolve_name(path)
            if value not in seen and (inspect.isclass(value) or inspect.isfunction(value)):
                seen.append(value)
                module, _, name = path.rpartition(".")
                yield f"### `{name}`"
                if module not in ("groupqueue", names):
                    yield f"Import this from `{module}`."
                yield from render_class(value) if inspect.isclass(value) else render_function(value)


def list_exports(path: str) -> list[str]:
    module = importlib.import_module(path)
    defined = [k for k, value in vars(module).items() if getattr(value, "__module__", "") == path]
    names = getattr(module, "__all__", defined)
    return [name for name in names if name[0] != "_" and name not in RENAMES.get(path, ())]


@functools.cache
def parse_module(name: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[name]))


def find_definition(value: Any) -> Any:
    """Return the last definition, which follows any overloads.

    The source is read because runtime signatures vary with the versions of Python and Django, and
    include the names of earlier releases.
    """
    nodes = ast.walk(parse_module(value.__module__))
    definitions = (node for node in nodes if isinstance(node, ast.ClassDef | Function))
    named = [node for node in definitions if node.name == value.__name__]
    return max(named, key=lambda node: (-node.col_offset, node.lineno))


def render_function(function: Any) -> Iterator[str]:
    node = find_definition(function)
    yield render_signature(node, node.name)
    yield from render_docstring(ast.get_docstring(node))


def render_class(cls: type) -> Iterator[str]:
    name, node = cls.__name__, find_definition(cls)
    bodies = [find_definition(base).body for base in cls.__mro__ if "groupqueue" in base.__module__]
    constructor = find_methods(bodies).get("__init__")
    bodies = bodies if name in WITH_INHERITED_MEMBERS else bodies[:1]

    def is_public(member: str) -> bool:
        return member[0] != "_" and member not in INTERNAL_MEMBERS.get(name, "").split()

    fields = [
        f"    {ast.unparse(item)}\n"
        for item in node.body
        if isinstance(item, ast.AnnAssign) and is_public(ast.unparse(item.target))
    ]
    if issubclass(cls, BaseException):
        yield f"Subclass of {' and '.join(f'`{base.__name__}`' for base in cls.__bases__)}."
    if constructor:
        yield render_signature(constructor, name)
    elif fields:
        yield f"```python\nclass {name}:\n{''.join(fields)}```"
    yield from render_docstring(ast.get_docstring(node))
    yield from render_docstring(constructor and ast.get_docstring(constructor))
    attributes = find_attributes([*bodies, constructor.body if constructor else []])
    yield "\n".join(
        render_item(f"{name}.{key}", text) for key, text in attributes if is_public(key)
    )
    for key, method in find_methods(bodies).items():
        if is_public(key) and ast.get_docstring(method):
            yield f"#### `{name}.{key}`"
            yield render_signature(method, key)
            yield from render_docstring(ast.get_docstring(method))


def find_methods(bodies: list[list[ast.stmt]]) -> dict[str, Function]:
    methods: dict[str, Function] = {}
    for body in bodies:
        own = {item.name: item for item in body if isinstance(item, Function)}
        methods |= {name: method for name, method in own.items() if name not in methods}
    return methods


def find_attributes(bodies: list[list[ast.stmt]]) -> Iterator[tuple[str, str]]:
    """Yield the name and docstring of each attribute that has one."""
    for body in bodies:
        for item, following in itertools.pairwise(body):
            match item, following:
                case (
                    ast.Assign(targets=[target]) | ast.AnnAssign(target=target),
                    ast.Expr(value=ast.Constant(value=str(text))),
                ):
                    yield ast.unparse(target).removeprefix("self."), text


def render_signature(node: Function, name: str) -> str:
    result = ast.unparse(node.returns) if node.returns and node.name != "__init__" else ""
    decorators = " ".join(map(ast.unparse, node.decorator_list))
    if "property" in decorators:
        return f"```python\n{name}: {result}\n```"
    parameters = split_parameters(ast.unparse(node.args))
    parameters = [text for text in parameters if text not in ("self", "cls", "**unknown: Never")]
    parameters = parameters[parameters[:1] == ["/"] :]
    start = ("async " if isinstance(node, ast.AsyncFunctionDef) else "") + f"{name}("
    start = "@classmethod\n" * ("classmethod" in decorators) + start
    end = f") -> {result}" if result else ")"
    line = start + ", ".join(parameters) + end
    if len(line) > MAX_SIGNATURE_LENGTH:
        line = "\n".join([start, *(f"    {text}," for text in parameters), end])
    return f"```py\n{line}\n```"


def split_parameters(text: str) -> list[str]:
    parameters, depth = [""], 0
    for character in text:
        depth += (character in "([{") - (character in ")]}")
        if character == "," and not depth:
            parameters.append("")
        else:
            parameters[-1] += character
    spaced = (re.sub(r"^(\w+: [^=]+)=", r"\1 = ", parameter.strip()) for parameter in parameters)
    return [parameter for parameter in spaced if parameter]


def render_docstring(docstring: str | None) -> Iterator[str]:
    """Convert a docstring in the Google style."""
    for block in re.split(r"\n\n(?=\S)", docstring or ""):
        heading, _, rest = block.partition("\n")
        title, body = heading.rstrip(":"), textwrap.dedent(rest)
        text, separator, code = block.partition("::\n")
        if separator or title == "Example":
            yield escape(f"{text}:") if separator else "Example:"
            yield f"```py\n{textwrap.dedent(code or rest).strip()}\n```"
        elif title in LIST_SECTIONS:
            items = (item.partition(": ") for item in re.split(r"\n(?=\S)", body))
            yield f"{LIST_SECTIONS[title]}:"
            yield "\n".join(render_item(key, value) for key, _, value in items)
        elif title in ("Returns", "Yields"):
            yield f"{title}: {escape(body)}"
        else:
            yield escape(block)


def render_item(name: str, text: str) -> str:
    description = f": {escape(' '.join(text.split()))}" if text else ""
    return f"- `{name}`{description}"


def escape(text: str) -> str:
    """Keep `<name>` and `*` as text, outside code spans."""
    return re.sub(r"(`[^`]*`)|([<*])", lambda match: match[1] or f"\\{match[2]}", text)


def render_command(name: str) -> Iterator[str]:
    parser = load_command_class("groupqueue", name).create_parser("manage.py", name)
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for subcommand, subparser in sorted(action.choices.items()):
                yield f"### `{subcommand}`"
                yield from render_parser(subparser, f"{name} {subcommand}")
            return
    yield from render_parser(parser, name)


def render_parser(parser: argparse.ArgumentParser, command: str) -> Iterator[str]:
    """The layout of argparse isn't used, because it varies with the version of Python."""
    inherited = {action.dest for action in BaseCommand().create_parser("", "")._actions}
    actions = [
        a for a in parser._actions if a.dest not in inherited and a.help != argparse.SUPPRESS
    ]
    required = [format_argument(a) for a in actions if a.required or not a.option_strings]
    yield escape(parser.description or "")
    yield f"```text\n{' '.join(['manage.py', command, *required, '[options]'])}\n```"
    yield "\n".join(
        render_item(format_argument(action), (action.help or "") % vars(action))
        for action in actions
        if action.help
    )
    if parser.epilog:
        yield f"```text\n{parser.epilog.replace('%(prog)s', parser.prog).strip()}\n```"


def format_argument(action: argparse.Action) -> str:
    choices = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else ""
    name = str(action.metavar or choices or action.dest.upper())
    forms = {0: "", "?": f"[{name}]", "*": f"[{name} ...]", "+": f"{name} ..."}
    return f"{', '.join(action.option_strings)} {forms.get(action.nargs, name)}".strip()


if __name__ == "__main__":
    sys.exit(main())

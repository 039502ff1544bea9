"""Sphinx directives that generate reference documentation from the code."""

import argparse
import inspect
from collections.abc import Iterator
from typing import Any

from django.core.management import BaseCommand, load_command_class
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer
from sphinx.util.docutils import SphinxDirective

import groupqueue
from groupqueue import exceptions, testing
from groupqueue.common.compat import RENAMES

DJANGO_OPTIONS = {action.dest for action in BaseCommand().create_parser("", "")._actions}


def setup(app: Sphinx) -> None:
    app.add_directive("management-command", ManagementCommand)
    app.add_directive("remaining-exports", RemainingExports)
    app.connect("autodoc-process-docstring", remove_placeholder_docstring)
    hide_old_names()
    order_queue_members()


class ManagementCommand(SphinxDirective):
    """Document a management command, or each of its subcommands, from its argument parser."""

    required_arguments = 1

    def run(self) -> list[nodes.Node]:
        [name] = self.arguments
        parser = load_command_class("groupqueue", name).create_parser("manage.py", name)
        sections: list[nodes.Node] = []
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                for subcommand, subparser in sorted(action.choices.items()):
                    title = nodes.title(text=subcommand)
                    sections.append(nodes.section("", title, *render(subparser), ids=[subcommand]))
        return sections or list(render(parser))


class RemainingExports(SphinxDirective):
    """Document each class and function in `groupqueue.__all__` that isn't documented yet."""

    def run(self) -> list[nodes.Node]:
        documented = self.env.domains["py"].objects
        lines = []
        for name in groupqueue.__all__:
            value = getattr(groupqueue, name)
            if not (inspect.isclass(value) or inspect.isfunction(value)):
                continue
            if documented.keys().isdisjoint({f"groupqueue.{name}", f"{value.__module__}.{name}"}):
                kind = "class" if inspect.isclass(value) else "function"
                lines.append(f".. auto{kind}:: groupqueue.{name}")
        return self.parse_text_to_nodes("\n".join(["```{eval-rst}", *lines, "```"]))


def remove_placeholder_docstring(*event_arguments: Any) -> None:
    """Remove the docstring that Python generates for named tuple fields."""
    lines = event_arguments[-1]
    if lines and lines[0].startswith("Alias for field number"):
        lines.clear()


def hide_old_names() -> None:
    """Remove the exports and signature parameters that `groupqueue.common.compat` adds."""
    for module in (groupqueue, testing):
        module.__all__ = [name for name in module.__all__ if name not in RENAMES[module.__name__]]
    for module in (groupqueue, testing, exceptions):
        for name in getattr(module, "__all__", dir(module)):
            value = getattr(module, name)
            for member in (value, *getattr(value, "__dict__", {}).values()):
                function = getattr(member, "__func__", member)
                if inspect.isfunction(function) and hasattr(function, "__wrapped__"):
                    vars(function).pop("__signature__", None)


def order_queue_members() -> None:
    """List the members of `Queue` by mixin. autodoc would sort inherited members by name."""
    analyzer = ModuleAnalyzer.for_module(groupqueue.Queue.__module__)
    analyzer.analyze()
    for base in groupqueue.Queue.__mro__[1:]:
        for name in vars(base):
            analyzer.tagorder.setdefault(f"Queue.{name}", len(analyzer.tagorder))


def render(parser: argparse.ArgumentParser) -> Iterator[nodes.Node]:
    """Yield a parser's description, usage, arguments and epilog."""
    actions = [
        action
        for action in parser._actions
        if action.dest not in DJANGO_OPTIONS and action.help != argparse.SUPPRESS
    ]
    formatter = argparse.HelpFormatter(parser.prog, width=84)
    formatter.add_usage(None, actions, parser._mutually_exclusive_groups, prefix="")
    yield nodes.paragraph(text=parser.description)
    yield render_text_block(formatter.format_help())

    arguments = nodes.definition_list()
    for action in actions:
        name = nodes.literal(text=formatter._format_action_invocation(action))
        description = nodes.paragraph(text=formatter._expand_help(action) if action.help else "")
        arguments += nodes.definition_list_item(
            "", nodes.term("", "", name), nodes.definition("", description)
        )
    yield arguments
    if parser.epilog:
        yield render_text_block(parser.epilog.replace("%(prog)s", parser.prog))


def render_text_block(text: str) -> nodes.literal_block:
    return nodes.literal_block(text, text, language="text")

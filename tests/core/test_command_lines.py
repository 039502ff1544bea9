"""Tests for the commands that messages suggest."""

from __future__ import annotations

import os
import shlex
import sys

import pytest

from groupqueue.core.command_lines import format_command_line
from groupqueue.management.commands.group_queues import Command


@pytest.mark.parametrize("queue", ["default", "mail"])
@pytest.mark.parametrize("group", ["order-17", "a b", "it's", "$(x); y", "--all", "-", "é"])
def test_command_is_parsed_as_intended(queue: str, group: str) -> None:
    words = shlex.split(format_command_line(queue, "skip", group, "an id"))

    assert words[:3] == ["python", "manage.py", "group_queues"]
    options = Command().create_parser("manage.py", "group_queues").parse_args(words[3:])
    assert (options.queue or "default", options.group, options.id) == (queue, group, "an id")


@pytest.mark.parametrize("group", ["a\nb", "\x1b[2J", "a`b"])
def test_name_that_cannot_be_pasted_is_replaced(group: str) -> None:
    assert format_command_line("default", "retry", group).endswith(" retry NAME")


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["./manage.py", "shell"], "python manage.py group_queues start"),
        ([os.path.abspath("my site/manage.py")], "python 'my site/manage.py' group_queues start"),
        (["/env/bin/gunicorn", "mysite.wsgi"], "python manage.py group_queues start"),
        (
            ["/env/bin/django-admin", "shell", "--settings", "a.b", "--pythonpath=c d"],
            "django-admin group_queues start --settings=a.b --pythonpath='c d'",
        ),
        (["/env/django/__main__.py", "shell"], "python -m django group_queues start"),
    ],
)
def test_command_runs_the_same_project(
    argv: list[str], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", argv)

    assert format_command_line("default", "start") == expected

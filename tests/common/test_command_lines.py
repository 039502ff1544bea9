"""Tests for the commands that messages suggest."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys

import pytest

from groupqueue.common.command_lines import format_command_line
from groupqueue.common.system import system
from groupqueue.management.commands.group_queues import Command


@pytest.fixture(autouse=True)
def _posix_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "HAS_POSIX_SHELL", True)


@pytest.mark.parametrize("queue", ["default", "mail"])
@pytest.mark.parametrize("group", ["order-17", "a b", "it's", "$(x); y", "--all", "-", "é"])
def test_command_is_parsed_as_intended(queue: str, group: str) -> None:
    words = shlex.split(format_command_line(queue, "skip", group, "an id"))

    assert words[:3] == ["python", "manage.py", "group_queues"]
    options = Command().create_parser("manage.py", "group_queues").parse_args(words[3:])
    assert (options.queue or "default", options.group, options.id) == (queue, group, "an id")


@pytest.mark.skipif(sys.platform == "win32", reason="needs bash")
@pytest.mark.parametrize("group", ["a\n1", "\x1b[2J", "a`b`'\\$(x)!", "山田\u3000太郎"])
def test_unprintable_name_can_be_pasted(group: str) -> None:
    argument = format_command_line("default", "retry", group).partition(" retry ")[2]

    assert argument.isprintable()
    assert "`" not in argument
    assert subprocess.check_output(["bash", "-c", f"printf %s {argument}"]) == group.encode()


@pytest.mark.parametrize(
    ("has_posix_shell", "group", "expected"),
    [
        (True, "a\0b", "NAME"),
        pytest.param(True, "\ud800", "NAME", id="surrogate"),
        (False, "order:17", "order:17"),
        (False, "Ada's mail", '"Ada\'s mail"'),
        (False, "@a,b&c\\d", '"@a,b&c\\d"'),
        *((False, group, "NAME") for group in ('a"b', "$x", "%PATH%", "a`b", "a\\", "a\nb")),
    ],
)
def test_name_is_quoted_for_the_system_or_replaced(
    group: str, expected: str, monkeypatch: pytest.MonkeyPatch, *, has_posix_shell: bool
) -> None:
    monkeypatch.setattr(system, "HAS_POSIX_SHELL", has_posix_shell)

    assert format_command_line("default", "retry", group).endswith(f" retry {expected}")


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

"""Tests for hiding the worker's frames in a traceback."""

from __future__ import annotations

import textwrap

import pytest

from groupqueue.admin.tracebacks import traceback_blocks


def frame(path: str, function: str) -> str:
    return f'  File "{path}", line 7, in {function}\n    call()\n    ^^^^^^\n'


START = "Traceback (most recent call last):\n"
ERROR = "KeyError: 1"
WORKER = frame("/env/groupqueue/tasks/running.py", "run") + frame("/env/django/tasks/base.py", "f")
TASK = frame("/srv/groupqueue/shop/tasks.py", "run")
OTHER = frame("/srv/shop/tools.py", "wrapper")
CODEC = frame("/env/groupqueue/core/codec.py", "encode") + frame("/lib/json/encoder.py", "encode")
CAUSE = f"{START}{OTHER}{TASK}OSError\n\nThis caused:\n\n"


@pytest.mark.parametrize("separator", ["/", "\\"], ids=["posix", "windows"])
@pytest.mark.parametrize("margin", ["", "  | "])
@pytest.mark.parametrize(
    ("full", "short"),
    [
        (START + WORKER + TASK + OTHER, START + TASK + OTHER),
        (START + WORKER + OTHER + WORKER + TASK, START + TASK),
        (START + WORKER + OTHER + WORKER, START + OTHER + WORKER),
        (CAUSE + START + WORKER + TASK, CAUSE + START + TASK),
    ],
    ids=["task", "middleware", "handler", "chained"],
)
def test_traceback_starts_at_the_task(full: str, short: str, margin: str, separator: str) -> None:
    full, short = (
        textwrap.indent(text + ERROR, margin).replace("/", separator) for text in (full, short)
    )

    blocks = traceback_blocks(full, "shop.tasks.run", block_id="id", caption="")

    assert [(block.text, block.is_closed) for block in blocks] == [(short, False), (full, True)]


EXECUTOR = frame("/env/groupqueue/worker/execution/executor.py", "invoke")
QUERY = frame("/env/django/db/models/query.py", "create")


@pytest.mark.parametrize("topic", ["user.create", "query.create"])
def test_topic_is_not_taken_for_a_function(topic: str) -> None:
    own = frame("/srv/shop/handlers.py", "add_user") + QUERY + ERROR

    blocks = traceback_blocks(START + EXECUTOR + own, topic, block_id="id", caption="")

    assert blocks[0].text == START + own


@pytest.mark.parametrize(
    "folder", ["django_tasks/shop", "asyncio/shop", "groupqueue/core", "groupqueue/tasks"]
)
@pytest.mark.parametrize("function", ["create", "other_name"])
def test_project_folder_is_not_taken_for_a_library(folder: str, function: str) -> None:
    own = frame(f"/srv/{folder}/tasks.py", function) + QUERY + ERROR
    name = f"{folder.partition('/')[2]}.tasks.create"

    blocks = traceback_blocks(START + EXECUTOR + WORKER + own, name, block_id="id", caption="")

    assert blocks[0].text == START + own


@pytest.mark.parametrize(
    "text",
    [START + WORKER + ERROR, START + WORKER + CODEC + ERROR, START + TASK + ERROR, "(hidden)"],
)
def test_traceback_with_nothing_to_hide_is_shown_once(text: str) -> None:
    [block] = traceback_blocks(text, "shop.tasks.run", block_id="id", caption="")

    assert block.text == text

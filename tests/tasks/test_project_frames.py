"""Tests that an error's origin is in the project's own code, wherever that is installed."""

from __future__ import annotations

import importlib
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from groupqueue import DeadLetterFilter, get_queue, publish, registry
from groupqueue.testing import run_until_empty

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("default_client"),
]

LIBRARY = """
    import functools

    def fetch(depth):
        if depth:
            return fetch(depth - 1)
        raise LookupError("x" * 5000)

    def wrap_errors(function):
        @functools.wraps(function)
        def wrapper(*args):
            try:
                return function(*args)
            except Exception as error:
                raise RuntimeError("gave up") from error
        return wrapper
"""
# A second package of the project. The tests expect these line numbers.
LEDGER = """\
    import json
    from vendor_client import fetch

    def post(bug):
        if bug == "shallow": fetch(0)
        if bug == "deep": fetch(40)
        if bug == "stdlib": json.loads("{")
        if bug == "own": raise KeyError(bug)
"""
TASKS = """\
    import asyncio
    from django.contrib.auth.models import User
    from groupqueue import handler
    from groupqueue.tasks import task
    from store_ledger.entries import post
    OPTIONS = {"max_attempts": 1, "on_exhausted": "dead_letter"}

    @task(**OPTIONS)
    def charge(bug):
        if bug == "payer": User.objects.get(pk=1)
        if bug == "payee": User.objects.get(pk=2)
        post(bug)

    @task(**OPTIONS)
    async def charge_all(bug):
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.to_thread(post, bug))

    @handler("store.paid", **OPTIONS)
    def paid(delivery): post(delivery.payload)

    from vendor_client import wrap_errors

    @task(**OPTIONS)
    @wrap_errors
    def refund(bug): post(bug)

    @task(**OPTIONS)
    def audit():
        try: post("shallow")
        except LookupError as error: raise ExceptionGroup("", [error, ValueError()]) from None
"""


@pytest.fixture(params=["checkout", "site-packages"])
def store(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ModuleType]:
    """The tasks of a project with two packages, which uses an installed library."""
    project, installed = tmp_path / request.param, tmp_path / "site-packages"
    files = {
        installed / "vendor_client.py": LIBRARY,
        installed / "vendor_client-1.dist-info/RECORD": "vendor_client.py,,\n",
        project / "store-1.dist-info/RECORD": "store_app/tasks.py,,\nstore_ledger/entries.py,,\n",
        project / "store_app/tasks.py": TASKS,
        project / "store_ledger/entries.py": LEDGER,
    }
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text))
    monkeypatch.setattr(registry, "_handlers", dict(registry.registered()))
    monkeypatch.syspath_prepend(installed)
    monkeypatch.syspath_prepend(project)
    yield importlib.import_module("store_app.tasks")
    for name in [name for name in sys.modules if name.startswith(("store_", "vendor_client"))]:
        del sys.modules[name]


def get_origins() -> list[str]:
    run_until_empty(raise_errors=False)
    letters = sorted(get_queue().dead_letters().letters, key=lambda letter: letter.message.id)
    return [letter.origin.replace("\\", "/") for letter in letters]


def test_origin_is_the_innermost_frame_of_the_project(store: ModuleType) -> None:
    expected = {
        "payer": "DoesNotExist at store_app/tasks.py:10",
        "payee": "DoesNotExist at store_app/tasks.py:11",
        "shallow": "LookupError at store_ledger/entries.py:5",
        "deep": "LookupError at store_ledger/entries.py:6",
        "stdlib": "JSONDecodeError at store_ledger/entries.py:7",
        "own": "KeyError at store_ledger/entries.py:8",
    }
    for bug in expected:
        store.charge.enqueue(bug)

    assert get_origins() == list(expected.values())
    letters = {item.message.payload["args"][0]: item for item in get_queue().dead_letters().letters}
    assert letters["own"].traceback.endswith("KeyError: 'own'\n")
    assert "in fetch" in letters["deep"].traceback
    assert get_queue().redrive(DeadLetterFilter(origin=letters["payee"].origin)) == 1


def test_origins_of_exception_groups_and_handlers(store: ModuleType) -> None:
    store.charge_all.enqueue("shallow")
    publish("store.paid", "deep", group="a")

    assert get_origins() == [
        "ExceptionGroup at store_ledger/entries.py:5",
        "LookupError at store_ledger/entries.py:6",
    ]


def test_errors_that_a_library_wraps_have_the_origins_of_their_causes(store: ModuleType) -> None:
    store.refund.enqueue("shallow")
    store.refund.enqueue("own")

    assert get_origins() == [
        "RuntimeError at store_ledger/entries.py:5",
        "RuntimeError at store_ledger/entries.py:8",
    ]


def test_origin_is_in_the_project_if_a_library_has_the_last_printed_frame(
    store: ModuleType,
) -> None:
    store.audit.enqueue()

    assert get_origins() == ["ExceptionGroup at store_app/tasks.py:31"]

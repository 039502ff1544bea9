"""Tests that the names, parameters, defaults and options of earlier releases still exist."""

from __future__ import annotations

import json
import re
from pathlib import Path

import django
import pytest

from tests.promises.api import describe, find_breaks, select_documented


@pytest.mark.parametrize(
    "release",
    [
        "acc2091",
        "ce9bbe3",
        "b23485e",
        "1a460bf0",
        "10a58a04",
        "6ef0ffe8",
        "f01d80dd",
        "f5100a06",
        "24ed4299",
        "405f494b",
        "fad6cfcc",
        "bed942f6",
    ],
)
def test_api_is_backwards_compatible(release: str) -> None:
    released = json.loads(Path(__file__).with_name(f"api-{release}.json").read_text())
    if release == "ce9bbe3":
        # These methods declared queue='default', but actually defaulted to the handler's queue.
        for method in ("publish", "apublish"):
            name = f"groupqueue.handlers.Handler.{method}"
            released[name] = released[name].replace("queue='default'", "queue=None")
    # Django supplies the constructor's first parameters, and their defaults vary by its version.
    released.pop("groupqueue.tasks.GroupTask", None)
    if django.VERSION[:2] == (6, 0):  # Its Task has no defaults for these fields.
        defaults = re.compile(r"\b(priority|backend|queue_name|run_after)=[^,]+")
        for name, signature in released.items():
            if name.endswith(".task_class"):
                released[name] = defaults.sub(r"\1", signature)

    breaks = find_breaks(released, describe())

    assert not breaks, "\n".join(breaks)


@pytest.mark.parametrize(
    ("new", "is_break"),
    [
        ("(a, b=1, *, c=2, added=3)", False),
        ("(a=0, b=1, c=2)", False),
        ("(a, renamed=1, *, b=1, c=2)", False),
        ("(renamed, b=1, *, c=2)", True),
        ("(a, added=0, b=1, *, c=2)", True),
        ("(a, *, b=1, c=2)", True),
        ("(a, /, b=1, *, c=2)", True),
        ("(a, b, *, c=2)", True),
        ("(a, b=5, *, c=2)", True),
        ("(a, b=1, *, c=2, required)", True),
        ("(a, b=1, **options)", True),
        ("", True),
    ],
)
def test_signature_changes_are_classified(new: str, *, is_break: bool) -> None:
    assert bool(find_breaks({"f": "(a, b=1, *, c=2)"}, {"f": new})) is is_break


def test_only_documented_members_are_selected() -> None:
    documented = {
        "GROUPQUEUE HISTORY": "= None",
        "groupqueue.PartialQueue.pause": "(group)",
        "groupqueue.Snapshot.lost_workers": "",
        "groupqueue.publish": "(topic)",
    }
    api = documented | {"groupqueue.Handler.variant": "(name)"}

    assert select_documented(api, {"groupqueue.Queue.pause"}) == documented

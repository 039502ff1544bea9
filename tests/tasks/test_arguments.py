"""Tests that the shortcuts for plain arguments agree with Django's conversion."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

import pytest
from django.utils.safestring import mark_safe
from hypothesis import given
from hypothesis import strategies as st

from groupqueue.tasks import compat
from groupqueue.tasks.arguments import encode_arguments
from groupqueue.tasks.name_templates import fill_template
from tests.tasks import shop

SCALARS = st.none() | st.booleans() | st.integers() | st.text(max_size=3)
KEYS = SCALARS | st.just(b"bytes") | st.just(mark_safe("safe"))
VALUES = st.recursive(
    KEYS,
    lambda items: (
        st.lists(items, max_size=3)
        | st.lists(items, max_size=3).map(tuple)
        | st.dictionaries(KEYS, items, max_size=3)
        | st.dictionaries(KEYS, items, max_size=3).map(OrderedDict)
    ),
    max_leaves=8,
)


@given(VALUES)
def test_arguments_are_converted_as_by_django(value: Any) -> None:
    arguments = encode_arguments(shop.charge, [value], {"name": value})

    expected = compat.normalize_json(value)
    assert repr((arguments.args, arguments.kwargs)) == repr(([expected], {"name": expected}))


def test_arguments_are_copied() -> None:
    order = {"items": [1]}

    arguments = encode_arguments(shop.charge, [order], {})
    order["items"].append(2)

    assert arguments.args == [{"items": [1]}]


@pytest.mark.parametrize(
    ("template", "name"), [("{id}", "7"), ("{ids}", "[1, 2]"), ("ids-{id}", "ids-7")]
)
def test_template_converts_only_the_values_that_it_uses(template: str, name: str) -> None:
    assert fill_template(template, {"id": 7, "ids": (1, 2), "other": {"a": ()}}) == name

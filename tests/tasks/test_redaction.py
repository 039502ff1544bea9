"""`SHOW_PAYLOADS` can redact a task's argument however it was passed."""

from __future__ import annotations

from typing import Any

import pytest
from django.db import transaction
from django.test import Client

from groupqueue import publish
from groupqueue.exceptions import InvalidArgument, UnknownTask
from groupqueue.tasks import redact_arguments
from groupqueue.tasks.routing import get_message_group
from tests.admin.conftest import admin_url
from tests.management.conftest import run_cli
from tests.markdown import DOCS, blocks, section
from tests.tasks.conftest import Define

CARD = "4242-4242"
PATH = "tests.jobs.charge"


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("default_client")
@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_manual_hides_the_address(
    define: Define, settings: Any, admin_client: Client, keyword: str
) -> None:
    example = blocks(section(DOCS / "reference/admin.md", "Hiding payloads"), "python")[0]
    queues = {"default": dict(settings.GROUPQUEUE["default"])}
    example.run(GROUPQUEUE=queues)
    settings.GROUPQUEUE = queues
    shop = define(f"@task\n{keyword} send_welcome(order, address): ...", "shop.tasks")
    address = "ada@example.com"
    ids = [
        shop.send_welcome.enqueue("order-17", address).id,
        shop.send_welcome.enqueue("order-17", address=address).id,
        publish("orders.shipped", {"order": "order-17", "address": address}, group="shipped"),
    ]

    for message_id in ids:
        page = admin_client.get(admin_url("message"), {"id": message_id}).content.decode()
        for text in (page, run_cli("message", message_id, "--payloads").stdout):
            assert "order-17" in text
            assert address not in text


@pytest.mark.parametrize(
    ("declaration", "call", "expected"),
    [
        ("@task\ndef charge(card, /, n)", ([CARD, 1], {}), (["…", 1], {})),
        ("@task\ndef charge(n, card=None)", ([1], {}), ([1], {})),
        (
            "@task(takes_context=True)\ndef charge(context, card, n)",
            ([CARD, 1], {}),
            (["…", 1], {}),
        ),
        ("@task\ndef charge(n, *card)", ([1, CARD, CARD], {}), ([1, "…", "…"], {})),
        ("@task\ndef charge(n, **rest)", ([1], {"card": CARD}), ([1], {"card": "…"})),
        ("@task\ndef charge(n, **card)", ([1], {"number": CARD}), ([1], {"number": "…"})),
        ("@task\n@atomic\ndef charge(n, card=None)", ([CARD], {}), (["…"], {})),
        ("@task\ndef charge(n, card)", ([1], {"old_name": CARD}), (["…"], {"old_name": "…"})),
    ],
)
def test_argument_is_redacted_with_any_signature(
    define: Define, declaration: str, call: Any, expected: Any
) -> None:
    define(f"{declaration}: ...", atomic=transaction.atomic)
    args, kwargs = call

    redacted = redact_arguments({"task": PATH, "args": args, "kwargs": kwargs}, PATH, "card")

    assert (redacted["args"], redacted["kwargs"]) == expected


def test_mistakes_raise_instead_of_revealing_the_argument(define: Define) -> None:
    jobs = define("@task\ndef charge(card): ...\n@task\ndef refund(card): ...")
    payload = {"task": PATH, "args": [CARD], "kwargs": {}}

    with pytest.raises(UnknownTask):
        redact_arguments(payload, "tests.jobs.chrage", "card")
    for arguments in ([PATH, "crad"], [PATH], [PATH, ["card"]], [jobs.charge, "card"]):
        with pytest.raises(InvalidArgument):
            redact_arguments(payload, *arguments)
    for other in (None, [1], {"task": "sweep"}, payload | {"task": "tests.jobs.refund"}):
        assert redact_arguments(other, PATH, "card") == other


@pytest.mark.parametrize("stored", ["charge", "old_name", "deleted"])
@pytest.mark.parametrize("configured", ["charge", "old_name"])
def test_renamed_task_stays_redacted(define: Define, stored: str, configured: str) -> None:
    define("@task\ndef charge(card): ...\nold_name = charge")
    payload = {"task": f"tests.jobs.{stored}", "args": [CARD], "kwargs": {}, "using": {}}

    assert redact_arguments(payload, f"tests.jobs.{configured}", "card")["args"] == ["…"]


def test_coalescing_group_does_not_confirm_a_guess(define: Define, settings: Any) -> None:
    charge = define("@task(coalesce=True, takes_context=True)\ndef f(context, card=None): ...").f
    with_card = set()
    without_arguments = set()

    for secret in ("one", "another", ""):
        settings.SECRET_KEY = secret
        with_card.add(get_message_group(charge.enqueue(CARD).task))
        without_arguments.add(get_message_group(charge.enqueue().task))

    assert len(with_card) == 3
    assert len(without_arguments) == 1

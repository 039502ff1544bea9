"""Follow the manual's steps for moving to a new Redis and erasing arguments, and count effects."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from groupqueue import Reject
from groupqueue.testing import run_until_empty
from support.servers import Server, start_server, wait_for_next_ms, wait_until
from tests.management.conftest import run_cli
from tests.markdown import DOCS, coded, section
from tests.tasks.conftest import Define

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("default_client"),
]

MOVING = section(DOCS / "operations/moving-data.md", "Moving to a new Redis")
WITH_REPLICATION, WITHOUT_REPLICATION = MOVING.split("### Without replication")
QUEUES = ("default", "mail")
SOURCE = """
    declined = []

    @task(group="order-{number}")
    def charge(number, card=""):
        if declined:
            raise Reject("declined")
        calls.append("charge")

    @task(group="order-{number}")
    def ship(number):
        calls.append("ship")

    @task(dedup_key="event-{number}")
    def webhook(number):
        calls.append("webhook")

    @task(dedup_key="refund-{number}", once=True)
    def refund(number):
        calls.append(f"refund-{number}")
"""


class Shop:
    """A site with the production preset and two queues, and the commands of its operator."""

    def __init__(self, settings: Any, define: Define, url: str) -> None:
        self._settings = settings
        self.connect(url)
        settings.TASKS = {"default": settings.TASKS["default"] | {"QUEUES": []}}
        self.tasks = define(SOURCE, Reject=Reject)

    def connect(self, url: str) -> None:
        queue = {"CONNECTION": url, "PRESET": "production"}
        self._settings.GROUPQUEUE = dict.fromkeys(QUEUES, queue)

    def halt_orders(self) -> None:
        """Halt an order in each queue, and finish a webhook."""
        for queue in QUEUES:
            self.tasks.charge.using(queue_name=queue).enqueue(1)
            self.tasks.ship.using(queue_name=queue).enqueue(1)
        self.receive_webhooks()
        self.tasks.declined.append(True)
        self.work()
        self.tasks.declined.clear()

    def receive_webhooks(self) -> None:
        for queue in QUEUES:
            self.tasks.webhook.using(queue_name=queue).enqueue(1)

    def receive_refunds(self) -> None:
        for number, queue in enumerate(QUEUES * 3):
            self.tasks.refund.using(queue_name=queue).enqueue(number)

    def work(self) -> None:
        for queue in QUEUES:
            run_until_empty(queue, raise_errors=False)

    def command(self, line: str) -> list[Any]:
        """Run a subcommand for each queue, and return the JSON documents."""
        results = [run_cli(*line.split(), "--json", "--queue", queue) for queue in QUEUES]
        assert [result.code for result in results] == [0, 0], results
        return [result.document for result in results]

    def list_halted(self) -> list[list[str]]:
        return [
            [group["group"] for group in document["groups"] if group["state"] == "halted"]
            for document in self.command("groups --state held --all")
        ]

    def count_effects(self) -> Counter[str]:
        return Counter(self.tasks.calls)


@pytest.fixture
def shop(settings: Any, define: Define, default_server: Server) -> Shop:
    return Shop(settings, define, default_server.url)


@pytest.fixture
def start(default_server: Server, tmp_path: Path) -> Iterator[Callable[[str], Server]]:
    """A function that starts an empty server, which sends its data to replicas without delay."""
    servers = []

    def start(name: str) -> Server:
        options = ["--repl-diskless-sync-delay", "0"]
        servers.append(start_server(default_server.kind, tmp_path / name, extra_args=options))
        return servers[-1]

    yield start
    for server in servers:
        server.kill()


def follow(
    instructions: str,
    actions: dict[str, Callable[[], object]],
    publish: Callable[[], None] = lambda: None,
    *,
    can_stop: bool = True,
) -> None:
    """Perform the numbered steps in the manual's order. `actions` has the start of each step.

    `publish` is called after each step, unless the steps have stopped the publishers.
    """
    is_stopped = False
    for line in re.findall(r"^\d\. (.*)", instructions, re.MULTILINE):
        [action] = [action for text, action in actions.items() if line.startswith(text)]
        action()
        if "publishers" in line:
            is_stopped = can_stop and line.startswith("Stop")
        if not is_stopped:
            publish()


def is_restore_pending() -> bool:
    return "restore-pending" in run_cli("doctor").stdout


def test_replication_keeps_halts_and_dedup_keys(shop: Shop, start: Callable[[str], Server]) -> None:
    def is_in_sync() -> bool:
        primary, replica = old_client.info("replication"), new_client.info("replication")
        is_connected = replica["master_link_status"] == "up"
        return is_connected and replica["master_repl_offset"] == primary["master_repl_offset"]

    def promote() -> None:
        wait_until(is_in_sync, "the replica")
        new_client.replicaof("NO", "ONE")

    def check() -> None:
        assert (shop.list_halted(), is_restore_pending()) == (halted, False)

    old, new = start("old"), start("new")
    shop.connect(old.url)
    shop.halt_orders()
    halted: list[list[str]] = []

    with redis.Redis.from_url(old.url) as old_client, redis.Redis.from_url(new.url) as new_client:
        actions: dict[str, Callable[[], object]] = {
            "Run `REPLICAOF": lambda: new_client.replicaof("127.0.0.1", old.port),
            "Stop all workers": lambda: None,
            "Run `group_queues relay`": lambda: shop.command("relay"),
            "Run `group_queues groups": lambda: halted.extend(shop.list_halted()),
            "Wait until": promote,
            "Change `CONNECTION`": lambda: shop.connect(new.url),
            "**Check": check,
            "Start the workers": shop.work,
        }
        follow(WITH_REPLICATION, actions)
    shop.receive_webhooks()
    shop.work()

    assert shop.count_effects() == {"webhook": 2}
    shop.command("resume order-1")
    shop.work()
    assert shop.count_effects() == {"webhook": 2, "charge": 2, "ship": 2}


@pytest.mark.parametrize(("can_stop", "refund_runs"), [(True, 1), (False, 2)])
def test_halted_orders_and_waiting_tasks_move_without_replication(
    shop: Shop, start: Callable[[str], Server], *, can_stop: bool, refund_runs: int
) -> None:
    def change_connection() -> None:
        shop.connect(start("new").url)
        # This is also how the steps for replication detect an empty server.
        assert (shop.list_halted(), is_restore_pending()) == ([[], []], True)

    def pause() -> None:
        for queue, groups in zip(QUEUES, halted, strict=True):
            for group in groups:
                assert run_cli("pause", group, "--queue", queue).code == 0

    shop.halt_orders()
    shop.receive_refunds()
    halted: list[list[str]] = []

    actions: dict[str, Callable[[], object]] = {
        "Stop all workers": lambda: None,
        "Run `group_queues relay`": lambda: shop.command("relay"),
        "Run `group_queues groups": lambda: halted.extend(shop.list_halted()),
        "Change `CONNECTION`": change_connection,
        "Run `group_queues pause GROUP`": pause,
        "Start the workers": shop.work,
    }
    follow(WITHOUT_REPLICATION, actions, shop.receive_refunds, can_stop=can_stop)
    shop.receive_webhooks()
    shop.work()

    refunds = {f"refund-{number}": refund_runs for number in range(6)}
    assert shop.count_effects() == {"webhook": 4, **refunds}
    shop.command("resume order-1")
    shop.work()
    assert shop.count_effects() == {"webhook": 4, "charge": 2, "ship": 2, **refunds}


def test_arguments_of_deleted_tasks_are_erased(shop: Shop, default_client: redis.Redis) -> None:
    def count_cards() -> int:
        keys = default_client.scan_iter("*:result:*")
        return sum(b"4242-4242" in b"".join(default_client.lrange(key, 0, -1)) for key in keys)

    advice = coded(section(DOCS / "operations/admin.md", "Actions"))
    [command] = [text for text in advice if text.startswith("group_queues drop-results")]
    for queue in QUEUES:
        charge = shop.tasks.charge.using(queue_name=queue)
        cancelled = charge.enqueue(1, "4242-4242")
        charge.enqueue(2, "4242-4242")
        assert run_cli("cancel", cancelled.id, "--yes", "--queue", queue).code == 0
    shop.command("purge order-2 --yes")
    wait_for_next_ms(default_client)
    assert count_cards() == 4

    shop.command(f"{command.removeprefix('group_queues')} --yes")

    assert count_cards() == 0

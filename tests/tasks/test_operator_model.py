"""Random sequences of operator actions keep the invariants in `operator_model.py`.

To try other seeds: OPERATOR_SEEDS=100 pytest tests/tasks/test_operator_model.py
"""

from __future__ import annotations

import os
import random
from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import get_queue
from tests.durable.conftest import relay
from tests.management.conftest import QueueHelper
from tests.shards.conftest import group_in_shard
from tests.tasks.conftest import Define
from tests.tasks.operator_model import Operator

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.long]

MOVES = 60
SEEDS = int(os.environ.get("OPERATOR_SEEDS", "1"))
SAMPLE_LIMITS = (
    "admin.pages.dead_letters.MAX_SCANNED",
    "admin.pages.dead_letters.MIN_SCANNED",
    "admin.pages.dead_letters.PAGE_SIZE",
    "core.inspection.dead_letter_reader.DEAD_LETTERS_PER_CALL",
    "core.inspection.recent_dead_letters.MAX_READ_PER_CALL",
    "core.inspection.recent_dead_letters.MAX_SCANNED",
    "core.inspection.recent_dead_letters.MIN_SCANNED_PER_SHARD",
    "management.subcommands.dead_letters.MAX_SCANNED",
    "reports.effects.MAX_GROUP_CALLS",
    "reports.effects.MAX_HEADS",
    "reports.effects.MAX_NAMED",
    "reports.effects.MAX_PER_GROUP",
    "reports.group_story.MAX_LOOKUP_CALLS",
    "reports.group_story.STEPS_PER_SOURCE",
)
SOURCE = """
    import datetime

    from django.utils import timezone

    step = task(group="order-{number}", takes_context=True, max_attempts=1, on_exhausted=policy)

    @step
    def charge(context, number):
        operator.on_call("charge", number, context.task_result.id)

    @step
    def pack(context, number):
        operator.on_call("pack", number, context.task_result.id)

    @step
    def ship(context, number):
        operator.on_call("ship", number, context.task_result.id)

    @step
    def remind(context, number):
        operator.on_call("remind", number, context.task_result.id)

    @task(group="{name}")
    def tick(name): ...

    def promote():
        "Publish on every shard, which moves the messages that are due into their groups."
        for name in tick_groups:
            tick.enqueue(name)

    def remind_later(number):
        remind.using(run_after=timezone.now() + datetime.timedelta(hours=1)).enqueue(number)

    def get_status(message_id):
        return charge.get_backend().get_result(message_id).status
"""


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("policy", ["halt", "halt_named", "dead_letter", "dead_letter_group"])
@pytest.mark.parametrize(("shards", "limit"), [(1, 1), (3, None)])
def test_random_actions(  # noqa: PLR0917
    settings: Any,
    admin_client: Client,
    default_client: redis.Redis,
    define: Define,
    policy: str,
    shards: int,
    seed: int,
    limit: int | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in SAMPLE_LIMITS if limit else ():
        monkeypatch.setattr(f"groupqueue.{name}", limit)
    options = {"PRESET": "production", "SHARDS": shards}
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}

    def lose_data() -> None:
        relay()  # The rows now have the workers' changes, as they do within a second.
        default_client.flushdb()
        queue = get_queue()
        queue.run(queue.shards.refresh_layout())
        relay()

    generator = random.Random(f"{policy} {shards} {seed}")
    operator = Operator(admin_client, QueueHelper(default_client), generator, lose_data=lose_data)
    tick_groups = [group_in_shard(shard, shards, "tick") for shard in range(shards)]
    operator.tasks = define(SOURCE, operator=operator, policy=policy, tick_groups=tick_groups)

    operator.play(MOVES)

    assert any(line.startswith("  start") for line in operator.trace)

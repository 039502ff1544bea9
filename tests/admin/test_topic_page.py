"""Tests for the page and the subcommand that show one topic, and for the job that retries it."""

from __future__ import annotations

from typing import Any

import pytest
import redis
from django.test import Client

from groupqueue import (
    BulkJob,
    HaltFilter,
    Outgoing,
    Reject,
    get_queue,
    handler,
    publish,
    publish_many,
    registry,
)
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import JSONCodec
from groupqueue.core.display_names import to_label
from groupqueue.core.inspection.running_calls import RunningCall, encode_report
from groupqueue.core.operations.bulk_runner import run_job
from groupqueue.core.topic_statistics import bin_durations, encode_stats
from groupqueue.exceptions import InvalidArgument
from groupqueue.testing import run_until_empty
from support.servers import wait_until
from tests.admin.conftest import SignIn, act_url, admin_url, control_url, get_page
from tests.admin.page_helpers import get_actions, get_links
from tests.configuration import configure_queue
from tests.management.conftest import QueueHelper, run_cli

pytestmark = pytest.mark.django_db

TOPIC = "crm/sync&<b>"


@pytest.fixture
def helper(default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch) -> QueueHelper:
    monkeypatch.setattr(registry, "_handlers", {})
    return QueueHelper(default_client)


def fail(helper: QueueHelper, group: str, topic: str, *, halt: bool = False) -> None:
    helper.publish(group, topic=topic)
    lease, error = helper.claim(), f"OSError: {group}"
    settlement = (
        Settlement.halt(lease, "max_attempts", error)
        if halt
        else Settlement.retry(lease, 3600, error)
    )
    helper.transport.settle(settlement.with_details(topic, "traceback"))


def add_statistics(helper: QueueHelper, label: str, minutes_ago: int, **counts: int) -> None:
    stats = encode_stats(bin_durations([0.2] * 9 + [5.0])) + "".join(
        f" {name}={count}" for name, count in counts.items()
    )
    minute = helper.client.time()[0] // 60 - minutes_ago
    helper.client.hset(f"{helper.queue.prefix}:work:{minute}", label, stats)


@pytest.fixture
def incident(helper: QueueHelper) -> None:
    """Two topics, each with statistics, failing groups, a dead letter and a running call."""
    running = []
    for topic in (TOPIC, "other"):
        helper.dead_letter(f"dead-{topic}", topic=topic)
        fail(helper, f"retrying-{topic}", topic)
        fail(helper, f"halted-{topic}", topic, halt=True)
        add_statistics(helper, topic, 5, handled=30, failed=10)
        add_statistics(helper, topic, 600, handled=1000)
        add_statistics(helper, topic, 1445, handled=7)
        running.append(
            RunningCall(
                topic=topic, name=topic, groups=(f"running-{topic}",), group_count=1, seconds=3
            )
        )
    report = (2, encode_report(running))
    helper.queue.perform(
        calls.worker.heartbeat(
            helper.queue.prefix, "old", {"pid": 1}, retention_ms=60_000, report=report
        )
    )


@pytest.mark.usefixtures("incident")
def test_page_and_subcommand_show_only_their_topic(viewer: Client, calls_made: list[str]) -> None:
    calls_made.clear()
    page = get_page(viewer, admin_url("topic"), topic=TOPIC)
    assert len(calls_made) <= 12
    day = get_page(viewer, admin_url("topic"), topic=TOPIC, hours="24")
    document, text = run_cli("topic", TOPIC, "--json").document, run_cli("topic", TOPIC).stdout

    assert page.counters == {
        "Backlog (estimate)": "2",
        "Delayed": "0",
        "Running calls": "1",
        "Retrying groups": "1",
        "Halted groups": "1",
        "Dead letters": "1",
    }
    assert [
        [row[name].text for name in ("Succeeded", "Failed", "Failure rate")]
        for row in page.tables["periods"]
    ] == [["30", "10", "25.0%"], ["1,030", "10", "0.9%"]]
    assert "30" in [row["Succeeded"].text for row in page.tables["trend-table"]]
    assert "1,000" in [row["Succeeded"].text for row in day.tables["trend-table"]]
    assert (page.groups("calls"), page.groups("dead")) == ([f"running-{TOPIC}"], [f"dead-{TOPIC}"])
    assert get_actions(page) == []
    assert (document["backlog"], document["day"]["handled"], len(document["errors"])) == (
        2,
        1030,
        2,
    )
    assert document["hour"]["median_seconds"] == pytest.approx(0.2, rel=0.15)
    assert document["hour"]["p95_seconds"] == pytest.approx(5, rel=0.15)
    for state in ("dead", "retrying", "halted", "running"):
        assert f"{state}-{TOPIC}" in text
    assert "-other" not in text + page.html


def test_page_lists_the_longest_calls_and_counts_all(helper: QueueHelper, viewer: Client) -> None:
    running = [
        RunningCall(topic=TOPIC, name=TOPIC, groups=(f"g{n}",), group_count=1, seconds=n)
        for n in range(30)
    ]
    report = (len(running), encode_report(running))
    helper.queue.perform(
        calls.worker.heartbeat(
            helper.queue.prefix, "busy", {"pid": 1}, retention_ms=60_000, report=report
        )
    )

    page = get_page(viewer, admin_url("topic"), topic=TOPIC)

    assert page.counters["Running calls"] == "30"
    assert page.groups("calls") == [f"g{n}" for n in range(29, 9, -1)]


def test_dashboard_topics_follow_the_period_and_the_order(
    helper: QueueHelper, viewer: Client
) -> None:
    add_statistics(helper, "busy", 30, handled=50)
    add_statistics(helper, "failing", 30, handled=1, failed=9)
    for minutes_ago in (121, 120, 119, 1400, 1445):
        add_statistics(helper, "slow", minutes_ago, handled=1, **{"80": 100})

    def list_topics(**query: str) -> list[tuple[str, str]]:
        rows = get_page(viewer, admin_url("now"), **query).tables["topics"]
        return [(row["Task or topic"].text, row["Succeeded"].text) for row in rows]

    assert list_topics(sort="unknown") == [("busy", "50"), ("failing", "1")]
    assert list_topics(sort="failed") == [("failing", "1"), ("busy", "50")]
    assert list_topics(sort="p95_seconds", hours="24")[0] == ("slow", "4")


def test_queue_that_only_waits_for_a_retry_has_nothing_due(
    helper: QueueHelper, viewer: Client
) -> None:
    fail(helper, "retrying", TOPIC)

    assert get_page(viewer, admin_url("now")).counters["Time to drain"] == "nothing ready"


def test_task_has_its_own_statistics(helper: QueueHelper) -> None:
    add_statistics(helper, to_label("django.tasks", "shop.pay"), 1, handled=2)
    add_statistics(helper, to_label("django.tasks.async", "shop.pay"), 1, handled=3)
    add_statistics(helper, to_label("django.tasks", "shop.ship"), 1, handled=40)

    assert run_cli("topic", "shop.pay", "--json").document["hour"]["handled"] == 5
    assert [run_cli("topic", name).code for name in ("x" * 201, "\udcff")] == [2, 0]


@pytest.mark.usefixtures("incident")
def test_topic_names_link_to_the_page(admin_client: Client, settings: Any) -> None:
    configure_queue(settings, OUTBOX=True)
    handler("other", every="1d")(lambda _: None)
    publish("other", "needle", group="later", delay=600, on_commit=False)
    message_id = publish("other", 1, group="unsent")

    for name, query in {
        **{
            name: {}
            for name in ("now", "errors", "dead", "scheduled", "periodic", "outbox", "workers")
        },
        "group": {"group": "halted-other"},
        "payloads": {"text": "needle"},
        "find": {"text": "other"},
        "message": {"id": message_id},
    }.items():
        links = get_links(get_page(admin_client, admin_url(name), **query), "topic")
        assert any(link.endswith("topic=other") for link in links), name


@pytest.mark.usefixtures("incident")
def test_pause_and_resume_buttons(manager: Client, sign_in: SignIn) -> None:
    def press(action: str, **data: str) -> str:
        page = get_page(manager, admin_url("topic"), topic=TOPIC)
        [form] = (form for form in page.forms if form.name() == action)
        assert sign_in("act_on_groups").post(form.action, form.fields).status_code == 403
        assert (
            manager.post(form.action, form.fields | data, follow=True).context["title"]
            == f"Topic {TOPIC}"
        )
        return get_page(manager, admin_url("topic"), topic=TOPIC).html

    html = press("pause-topic", why="The CRM is down")

    assert "paused by operator-0" in html
    assert "The CRM is down" in html
    assert "too old" in html
    assert "Retry all" not in html
    problems = get_page(manager, admin_url("now")).texts["problems"]
    assert ("Resume it on its page" in problems, "group_queues" in problems) == (True, False)
    assert "The CRM is down" in run_cli("topic", TOPIC).stdout
    assert "paused by" not in press("resume-topic")
    assert get_queue().snapshot().paused_topics == ()
    assert (
        manager.post(control_url("pause-topic"), {"queue": "default", "back": "topic"}).status_code
        == 302
    )


@pytest.mark.usefixtures("incident")
def test_pausing_an_empty_group_with_a_topics_name_warns(manager: Client) -> None:
    response = manager.post(act_url("pause"), {"queue": "default", "group": "other"}, follow=True)

    assert b"a topic has the same name" in response.content


def run_retry_job(on_wait: Any) -> None:
    queue = get_queue()
    flow = run_job(queue.shards, JSONCodec(), queue.jobs()[-1].id, "worker")
    calls.run_flow(flow, queue.perform, lambda _seconds: on_wait())


@pytest.mark.parametrize("shards", [1, 3])
def test_retry_job_retries_only_the_topics_retrying_groups(
    helper: QueueHelper, manager: Client, settings: Any, shards: int
) -> None:
    configure_queue(settings, SHARDS=shards, BACKOFF=[3600, 3600])
    broken, handled = {"a", "b", "wide", "halted", "other"}, []

    def handle(delivery: Any) -> None:
        if delivery.group == "halted":
            raise Reject("no")
        if delivery.group in broken:
            raise ValueError(delivery.group)
        handled.append(delivery.group)

    handler("crm")(handle)
    handler("other")(handle)
    for group in ("a", "b", "halted", "wide", "wide"):
        publish("crm", 1, group=group, width=2 if group == "wide" else None, on_commit=False)
    publish("other", 1, group="other", on_commit=False)
    run_until_empty(raise_errors=False)
    broken = {"b"}

    page = get_page(manager, admin_url("topic"), topic="crm")
    [form] = (form for form in page.forms if form.name() == "retry-topic")
    manager.post(form.action, form.fields)
    submitted_at = helper.queue.snapshot().taken_at  # Later failures must have a later timestamp.
    wait_until(lambda: helper.queue.snapshot().taken_at > submitted_at, "the clock to advance")
    run_retry_job(lambda: run_until_empty(raise_errors=False))

    [job] = helper.queue.jobs()
    assert sorted(handled) == ["a", "wide", "wide"]
    assert (job.state, job.total, job.handled, job.failed_again) == ("done", 4, 3, 1)
    assert [helper.queue.explain(group).group.failures for group in ("b", "other")] == [2, 1]
    assert helper.queue.explain("halted").state == "halted"
    assert [entry.count for entry in helper.queue.audit_log(group="a")] == [4]


def test_retry_job_skips_groups_that_change_while_it_runs(helper: QueueHelper) -> None:
    groups = ["a", "b", "c"]
    for group in groups:
        fail(helper, group, "crm")
    assert run_cli("retry-topic", "crm", "--per-second", 1).code == 0

    def halt_all() -> None:
        while groups:
            helper.queue.retry(groups.pop())
            helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "OSError"))

    run_retry_job(halt_all)

    assert len(helper.queue.halted()) == 3


def test_retry_job_requires_a_topic_and_nothing_else() -> None:
    for selection in (HaltFilter(), HaltFilter(topic="crm", error="timeout")):
        with pytest.raises(InvalidArgument, match="topic"):
            BulkJob(kind="retry", filter=selection)


def test_waiting_groups_do_not_crowd_out_failing_ones(
    helper: QueueHelper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("groupqueue.core.inspection.error_summary.GROUPS_PER_CALL", 20)
    queue = get_queue()
    for number in range(5):
        fail(helper, f"halted-{number}", TOPIC, halt=True)
    queue.pause_topic("paused")
    # Otherwise the first groups could become due again before the last ones are parked.
    monkeypatch.setattr("groupqueue.worker.execution.unknown_topics.MIN_PARK_SECONDS", 3600)
    monkeypatch.setattr("groupqueue.worker.execution.unknown_topics.MAX_PARK_SECONDS", 3600)
    publish_many(
        Outgoing(topic, 1, group=f"{topic}-{n}") for topic in ("paused", "new") for n in range(300)
    )
    run_until_empty(raise_errors=False, advance_parked=False)

    overview = queue.errors()

    assert [(kind.topic, kind.halted, kind.retried) for kind in overview.kinds] == [(TOPIC, 5, 0)]
    assert overview[1:] == (5, 5, True)


def test_paused_topic_is_shown_as_paused(helper: QueueHelper, admin_client: Client) -> None:
    handler("report", every="1h")(lambda delivery: None)
    get_queue().pause_topic("report")

    output = run_cli("schedule", "--run", "report")
    run_until_empty()
    page = admin_client.get(admin_url("groups")).content.decode()

    assert "paused topic" in output.stdout + output.stderr
    assert "badge paused" in page
    assert "badge parked" not in page


def test_counts_are_exact_at_a_moderate_size(helper: QueueHelper, admin_client: Client) -> None:
    handler("dead", max_attempts=1, on_exhausted="dead_letter")(lambda delivery: 1 / 0)
    publish_many(Outgoing("dead", 1, group="dead") for _ in range(350))
    run_until_empty(raise_errors=False)

    page = admin_client.get(admin_url("topic"), {"topic": "other"}).content.decode()

    assert "Dead letters" in page
    assert "0+" not in page.replace("0+00", "")

"""Tests for the read-only subcommands."""

from __future__ import annotations

import datetime
import re

import pytest

from groupqueue import publish
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.snapshot import encode_running
from support.servers import wait_for_next_ms
from tests.management.conftest import QueueHelper, dump_keys, run_cli
from tests.table_rows import row

pytestmark = pytest.mark.quick

# These JSON fields are part of the public interface.
TIER_FIELDS = {
    "tier",
    "groups",
    "due",
    "leased",
    "parked",
    "held",
    "messages",
    "longest_wait_seconds",
}
GROUP_FIELDS = {
    "group",
    "interruptions",
    "is_quarantined",
    "paused_topic",
    "tier",
    "state",
    "due_at",
    "wait_seconds",
    "depth",
    "head_id",
    "head_published_at",
    "token",
    "lease_left_seconds",
    "holder",
    "holder_silent_seconds",
    "deliveries",
    "failures",
    "last_error",
    "error_kind",
    "origin",
    "topic",
    "name",
    "unhandled_topic",
    "unhandled_since",
    "held_since",
    "held_reason",
    "rate",
    "width",
    "in_flight",
    "started",
    "halted",
    "is_started",
}
MESSAGE_FIELDS = {"id", "topic", "name", "published_at", "size_bytes"}
DEAD_LETTER_FIELDS = {
    "entry",
    "group",
    "tier",
    "reason",
    "error",
    "deliveries",
    "failures",
    "died_at",
    "message",
    "traceback",
    "redriven",
    "first_died_at",
    "origin",
}


def is_aware_time(text: str) -> bool:
    return datetime.datetime.fromisoformat(text).tzinfo is not None


def populate(helper: QueueHelper) -> None:
    """Create a group in each state."""
    helper.halt("halted")
    helper.park("parked")
    helper.publish("leased", 1, 2, tier=3)
    helper.claim("worker-7")
    helper.publish("paused")
    helper.queue.pause("paused", "data fix")
    helper.publish("due")


def test_stats_json_output(helper: QueueHelper) -> None:
    populate(helper)
    helper.dead_letter("dead")
    fields = {"host": "a", "pid": 3, "running": encode_running([("note", "leased", 1.5)])}
    heartbeat = calls.worker.heartbeat(helper.queue.prefix, "worker-7", fields, retention_ms=60_000)
    helper.transport.perform(heartbeat)

    result = run_cli("stats", "--json")

    assert result.code == 0
    document = result.document
    assert set(document) == {
        "data_lost_at",
        "replayed",
        "queue",
        "taken_at",
        "tiers",
        "totals",
        "halted",
        "dead_letters",
        "stopped_since",
        "stopped_reason",
        "rate",
        "is_rate_limited",
        "group_rate",
        "clock_back_seconds",
        "counters",
        "leases_counted_fully",
        "unhandled",
        "workers",
        "exceeded",
    }
    assert document["queue"] == "default"
    assert is_aware_time(document["taken_at"])
    assert [tier["tier"] for tier in document["tiers"]] == [4, 3, 2, 1, 0]
    assert all(set(tier) == TIER_FIELDS for tier in document["tiers"])
    totals = document["totals"]
    assert {name: totals[name] for name in ("groups", "due", "leased", "parked", "held")} == {
        "groups": 5,
        "due": 1,
        "leased": 1,
        "parked": 1,
        "held": 2,
    }
    assert (totals["messages"], document["halted"], document["dead_letters"]) == (6, 1, 1)
    [worker] = document["workers"]
    assert set(worker) == {"id", "seen_at", "silent_seconds", "fields", "running"}
    assert (worker["id"], worker["fields"]) == ("worker-7", {"host": "a", "pid": "3"})
    [running] = worker["running"]
    assert (running["topic"], running["group"]) == ("note", "leased")
    assert running["since"] < worker["seen_at"]


def test_stats_text_output(helper: QueueHelper) -> None:
    populate(helper)

    result = run_cli("stats")

    lines = result.stdout.splitlines()
    assert lines[0].endswith("1 running, 2 waiting, 1 retrying, 2 blocked")
    assert lines[1].startswith("queue default at ")
    [total] = [line.split() for line in lines if line.startswith("all ")]
    assert total[1:7] == ["5", "1", "1", "1", "2", "6"]
    [heading] = [line for line in lines if line.startswith("TIER")]
    assert re.split(" {2,}", heading)[2:6] == ["READY", "RUNNING", "POSTPONED", "HALTED OR PAUSED"]
    assert "halted groups: 1, dead letters: 0" in result.stdout
    assert "no workers" in result.stdout


def test_stats_shows_stopped_state_and_rate_limit(helper: QueueHelper) -> None:
    plain = run_cli("stats")
    assert "stopped" not in plain.stdout
    assert "rate limit:" not in plain.stdout
    document = run_cli("stats", "--json").document
    assert [document[name] for name in ("stopped_since", "stopped_reason")] == [None, ""]
    assert [document[name] for name in ("rate", "group_rate")] == ["", ""]

    helper.queue.stop("planned\x1bmaintenance")
    helper.queue.set_rate("100/s")

    stopped, rate = run_cli("stats").stdout.splitlines()[2:4]
    assert stopped.startswith("the queue has been stopped since 2")
    assert stopped.endswith(": planned maintenance")
    assert rate == "queue rate limit: 100/s"
    document = run_cli("stats", "--json").document
    assert is_aware_time(document["stopped_since"])
    assert (document["stopped_reason"], document["rate"]) == ("planned maintenance", "100/s")


def test_stats_reports_backward_clock_jump(helper: QueueHelper) -> None:
    populate(helper)
    assert "clock" not in run_cli("stats").stdout

    helper.transport.client.incrby(f"{helper.queue.prefix}:fence", 7_200_000_000)

    assert "clock moved backwards" in run_cli("stats").stdout
    assert 7100 < run_cli("stats", "--json").document["clock_back_seconds"] <= 7200


def test_stats_shows_configured_rates_unless_overridden(helper: QueueHelper, settings) -> None:
    connection = settings.GROUPQUEUE["default"]["CONNECTION"]
    rates = {"queue": "100/s", "group": "10/m:4"}
    settings.GROUPQUEUE = {"default": {"CONNECTION": connection, "RATE": rates}}

    result = run_cli("stats")
    assert result.stdout.splitlines()[2:4] == [
        "queue rate limit: 100/s",
        "rate limit per group: 10/m:4",
    ]
    helper.queue.set_rate("none")
    document = run_cli("stats", "--json").document
    assert (document["rate"], document["group_rate"]) == ("none", "10/m:4")


def test_stats_exit_code_is_4_when_limit_is_exceeded(helper: QueueHelper) -> None:
    populate(helper)
    helper.dead_letter("dead", 1, 2)
    helper.client.zadd(f"{helper.queue.prefix}:ready:0", {"due": 1})

    for option, limit, name in [
        ("--max-lag", 0.5, "lag_seconds"),
        ("--max-dead", 1, "dead_letters"),
        ("--max-halted", 0, "halted"),
    ]:
        result = run_cli("stats", "--json", option, limit)

        assert result.code == 4, option
        assert name in result.error
        [exceeded] = result.document["exceeded"]
        assert exceeded["name"] == name
        assert exceeded["found"] > exceeded["limit"] == limit


def test_stats_exits_with_code_0_if_no_threshold_is_exceeded(helper: QueueHelper) -> None:
    populate(helper)
    helper.dead_letter("dead", 1, 2)

    result = run_cli("stats", "--max-lag", 3600, "--max-dead", 2, "--max-halted", 1, "--json")

    assert (result.code, result.document["exceeded"]) == (0, [])


def test_groups_are_listed_by_state(helper: QueueHelper) -> None:
    populate(helper)

    for state, expected in [
        ("due", [("due", "due")]),
        ("leased", [("leased", "leased")]),
        ("parked", [("parked", "parked")]),
        ("held", [("halted", "halted"), ("paused", "paused")]),
    ]:
        listed = run_cli("groups", "--state", state, "--json").document["groups"]
        assert [(view["group"], view["state"]) for view in listed] == expected
        assert all(set(view) == GROUP_FIELDS for view in listed)
        text = run_cli("groups", "--state", state).stdout
        assert [line.split()[0] for line in text.splitlines()[1:]] == [name for name, _ in expected]
    views = run_cli("groups", "--json").document["groups"]
    assert [view["group"] for view in views] == ["due", "leased", "parked", "halted", "paused"]


def test_group_list_respects_limit(helper: QueueHelper) -> None:
    for number in range(5):
        helper.publish(f"group-{number}")

    assert len(run_cli("groups", "--limit", 3, "--json").document["groups"]) == 3


def test_group_list_shows_times_and_reasons(helper: QueueHelper) -> None:
    populate(helper)

    text = run_cli("groups").stdout

    rows = {line.split()[0]: line for line in text.splitlines()[1:]}
    states = [rows[group].split()[2] for group in ("due", "leased", "parked")]
    assert states == ["ready", "running", "retrying"]
    assert "left" in rows["leased"]
    assert "worker-7" in rows["leased"]
    assert re.search(r"in (1 h 0|5\d) min", rows["parked"])
    assert "RuntimeError: out of paint" in rows["parked"]
    assert "no attempts left; RuntimeError: boom" in rows["halted"]
    assert "data fix" in rows["paused"]


def create_concurrent_group(helper: QueueHelper) -> list[str]:
    """Create a concurrent group with four messages: two halted, one in flight and one waiting."""
    ids = [publish("note", n, group="wide", width=3, on_commit=False) for n in range(4)]
    for _ in range(2):
        helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))
    helper.claim("worker-7")
    return ids


def test_group_list_shows_in_progress_messages_of_concurrent_group(helper: QueueHelper) -> None:
    first, second, third, _ = create_concurrent_group(helper)

    text = run_cli("groups").stdout
    views = run_cli("groups", "--state", "held", "--all", "--json").document["groups"]

    for message_id in (first, second, third):
        assert f"wide {message_id}" in text
    assert "wide (1 of 3)" in text
    assert [(view["group"], view["head_id"], view["is_started"]) for view in views] == [
        ("wide", first, True),
        ("wide", second, True),
    ]
    assert f"wide {second}" in run_cli("groups", "--state", "held", "--all").stdout


def test_explain_shows_width_and_message_counts_of_concurrent_group(helper: QueueHelper) -> None:
    create_concurrent_group(helper)

    document = run_cli("explain", "wide", "--json").document
    text = run_cli("explain", "wide").stdout

    assert (document["width"], document["in_flight"], document["depth"]) == (3, 1, 1)
    assert (document["started"], document["halted"]) == (3, 2)
    assert document["state"] == "leased"
    assert "1 of 3" in document["reason"]
    rows = [line.rsplit(maxsplit=1) for line in text.splitlines()]
    assert ["concurrency limit", "3"] in rows
    assert "1 of 3 messages in flight" in text


def test_peek_includes_in_progress_messages(helper: QueueHelper) -> None:
    ids = create_concurrent_group(helper)

    document = run_cli("peek", "wide", "--json").document

    assert document["depth"] == 4
    assert {message["id"] for message in document["messages"]} == set(ids)
    assert document["messages"][-1]["id"] == ids[-1]


def test_stats_counts_many_halted_groups(helper: QueueHelper) -> None:
    halts = {f"group-{number}": "halted 1700000000000 max_attempts" for number in range(3044)}
    pauses = {f"other-{number}": "paused 1700000000000 why" for number in range(2000)}
    helper.client.hset(f"{helper.queue.prefix}:paused", mapping=halts | pauses)

    assert run_cli("stats", "--json").document["halted"] == 3044
    result = run_cli("stats", "--max-halted", 3043)
    assert result.code == 4
    assert re.search("3,044.*3,043", result.error)
    assert run_cli("stats", "--max-halted", 3044).code == 0


def test_halted_groups_are_listed_before_other_held_groups(
    helper: QueueHelper,
) -> None:
    for number in range(300):
        helper.queue.pause(f"paused-{number:03}")
    helper.halt("halted")

    assert run_cli("stats", "--json").document["halted"] == 1
    assert run_cli("groups", "--limit", 1, "--json").document["groups"][-1]["group"] == "halted"
    views = run_cli("groups", "--state", "held", "--all", "--json").document["groups"]
    halted, *paused = views
    assert halted["group"] == "halted"
    assert sorted(view["group"] for view in paused) == [f"paused-{n:03}" for n in range(300)]
    # The server's clock can go back, so the times needn't follow the order of the calls.
    keys = [(datetime.datetime.fromisoformat(view["held_since"]), view["group"]) for view in paused]
    assert keys == sorted(keys)


def test_listing_all_groups_is_allowed_only_for_the_held_state(
    helper: QueueHelper,
) -> None:
    assert run_cli("groups", "--all").code == 2
    assert run_cli("groups", "--state", "due", "--all").code == 2


def test_explain_shows_state_and_reason(helper: QueueHelper) -> None:
    populate(helper)

    for group in ("due", "leased", "parked", "paused", "halted"):
        result = run_cli("explain", group, "--json")

        document = result.document
        assert set(document) == GROUP_FIELDS | {
            "queue",
            "reason",
            "groups_ahead",
            "groups_above",
            "leased_since",
            "holder_fields",
            "abandoned",
            "related",
            "stopped_since",
            "stopped_reason",
        }
        assert (result.code, document["group"], document["state"]) == (0, group, group)
        assert document["reason"]
        text = run_cli("explain", group).stdout
        words = {"due": "waiting", "leased": "running", "parked": "waiting"}
        assert text.startswith(f"Group {group} is {words.get(group, group)}")


def test_explain_shows_lease_holder(helper: QueueHelper) -> None:
    populate(helper)
    heartbeat = calls.worker.heartbeat(
        helper.queue.prefix, "worker-7", {"host": "a", "pid": 3}, retention_ms=60_000
    )
    helper.transport.perform(heartbeat)

    document = run_cli("explain", "leased", "--json").document

    assert (document["holder"], document["holder_fields"]) == (
        "worker-7",
        {"host": "a", "pid": "3"},
    )
    assert is_aware_time(document["leased_since"])
    assert "host=a pid=3" in run_cli("explain", "leased").stdout


def test_explain_shows_number_of_groups_ahead(helper: QueueHelper) -> None:
    helper.publish("first")
    helper.publish("second")
    helper.publish("urgent", tier=4)

    document = run_cli("explain", "second", "--json").document

    assert (document["groups_ahead"], document["groups_above"]) == (1, 1)
    assert "1 with a longer wait, 1 with a higher" in run_cli("explain", "second").stdout


def test_similar_names_are_suggested_for_unknown_group(helper: QueueHelper) -> None:
    for group in ("order-17", "order-18", "customer-17"):
        helper.publish(group)

    for mistyped in ("ordre-17", "ORDER-17", "order-177", "rder-17"):
        with row(mistyped):
            result = run_cli("explain", mistyped, "--json")
            assert (result.code, result.document["state"]) == (1, "empty")
            assert result.document["alike"][0] == "order-17"
            assert "groups: order-17" in result.error
            assert run_cli("peek", mistyped).error == result.error
    result = run_cli("explain", "nowhere")
    assert result.code == 1
    assert "Similar" not in result.error


def send_heartbeat(helper: QueueHelper, worker: str, *running: tuple[str, str, float]) -> None:
    """Send a heartbeat that lists the worker's in-progress deliveries."""
    fields = {"host": "a", "pid": 3, "running": encode_running(running)}
    # Heartbeats have millisecond precision, so the order within a millisecond is unknown.
    wait_for_next_ms(helper.client)
    helper.transport.perform(
        calls.worker.heartbeat(helper.queue.prefix, worker, fields, retention_ms=600_000)
    )
    wait_for_next_ms(helper.client)


def test_stale_lease_holder_is_flagged(helper: QueueHelper) -> None:
    helper.publish("group")
    helper.claim("worker-7")
    send_heartbeat(helper, "worker-7", ("note", "group", 0))
    assert re.fullmatch(r"\D*worker-7\D*", helper.queue.explain("group").reason)
    workers = f"{helper.queue.prefix}:workers"
    helper.client.zadd(workers, {"worker-7": helper.client.zscore(workers, "worker-7") - 40_000})

    explained = run_cli("explain", "group").stdout
    [seconds] = re.findall(r"worker-7 \D*(\d+) seconds", explained)
    assert 40 <= int(seconds) <= helper.queue.explain("group").group.holder_silent_seconds + 1
    assert re.search(r"worker-7 \(last seen ([45]\d s|\d min)", run_cli("groups").stdout)


def test_stuck_handler_is_still_shown_after_its_lease_is_released(helper: QueueHelper) -> None:
    helper.publish("group", 1, 2)
    helper.claim("stuck")
    send_heartbeat(helper, "stuck", ("note", "group", 7200))

    result = run_cli("release", "group", "--yes")
    assert "Worker stuck" in result.stderr
    assert helper.queue.explain("group").abandoned == ()  # The heartbeat predates the release.
    send_heartbeat(helper, "stuck", ("note", "group", 7205), ("note", "other", 1))

    assert re.search(r"stuck \(\w+ 3 on a\).*7,205 seconds", run_cli("explain", "group").stdout)
    helper.claim("another")
    send_heartbeat(helper, "another", ("note", "group", 0))
    send_heartbeat(helper, "stuck", ("note", "group", 7210))
    explanation = helper.queue.explain("group")
    assert [worker.id for worker in explanation.abandoned] == ["stuck"]
    assert [running.group for running in explanation.abandoned[0].running] == ["group"]
    assert "2 h 0 min" in run_cli("stats").stdout


def test_stats_reports_when_rate_limit_is_reached(helper: QueueHelper) -> None:
    helper.queue.set_rate("1/m")
    helper.publish("first")
    assert "queue rate limit: 1/m\n" in run_cli("stats").stdout
    helper.claim()
    helper.publish("second")

    assert "1/m (reached" in run_cli("stats").stdout
    assert run_cli("stats", "--json").document["is_rate_limited"] is True


def test_explain_shows_empty_paused_group_as_paused(helper: QueueHelper) -> None:
    helper.queue.pause("group")

    document = run_cli("explain", "group", "--json").document

    assert document["state"] == "paused"
    assert "will wait" in document["reason"]


def test_peek_hides_payloads_by_default(helper: QueueHelper) -> None:
    ids = helper.publish("group", "secret-0", "secret-1", "secret-2", topic="note")

    result = run_cli("peek", "group", "--json")

    document = result.document
    assert (document["group"], document["depth"], document["start"]) == ("group", 3, 0)
    assert [message["id"] for message in document["messages"]] == ids
    assert all(set(message) == MESSAGE_FIELDS for message in document["messages"])
    assert "secret" not in result.stdout + run_cli("peek", "group").stdout


def test_peek_shows_payloads_with_payloads_option(helper: QueueHelper) -> None:
    helper.publish("group", {"n": 1})

    [message] = run_cli("peek", "group", "--payloads", "--json").document["messages"]

    assert (message["payload"], message["headers"]) == ({"n": 1}, {})
    assert '{"n": 1}' in run_cli("peek", "group", "--payloads").stdout


def test_peek_respects_start_and_limit_options(helper: QueueHelper) -> None:
    ids = helper.publish("group", *range(10))

    document = run_cli("peek", "group", "--start", 4, "--limit", 2, "--json").document

    assert [message["id"] for message in document["messages"]] == ids[4:6]
    assert document["depth"] == 10
    assert "no messages" in run_cli("peek", "group", "--start", 10).stdout


def test_peek_shows_empty_topic_and_payload_for_an_undecodable_message(helper: QueueHelper) -> None:
    helper.transport.publish("group", b"\xff not JSON")

    [message] = run_cli("peek", "group", "--payloads", "--json").document["messages"]

    assert (message["topic"], message["payload"]) == ("", None)


def test_dead_letters_are_listed_newest_first(helper: QueueHelper) -> None:
    helper.dead_letter("a", "secret-1", reason="max_attempts")
    helper.dead_letter("b", "secret-2", topic="other", reason="rejected")

    result = run_cli("dead", "--json")

    document = result.document
    assert document["total"] == 2
    assert [dead_letter["group"] for dead_letter in document["letters"]] == ["b", "a"]
    assert all(set(dead_letter) == DEAD_LETTER_FIELDS for dead_letter in document["letters"])
    assert document["letters"][0]["message"]["topic"] == "other"
    assert is_aware_time(document["letters"][0]["died_at"])
    text = run_cli("dead").stdout
    assert "2 shown, 2 in total" in text
    assert "secret" not in result.stdout + text


def test_dead_subcommand_lists_only_dead_letters_that_match_the_filters(
    helper: QueueHelper,
) -> None:
    helper.dead_letter("a", reason="max_attempts")
    helper.dead_letter("b", topic="other", reason="rejected")

    for filters, groups in [
        (["--group", "a"], ["a"]),
        (["--topic", "other"], ["b"]),
        (["--reason", "rejected"], ["b"]),
        (["--group", "a", "--topic", "other"], []),
        (["--since", "1h"], ["b", "a"]),
        (["--until", "1h"], []),
        (["--until", "1969-12-31"], []),
        (["--since", "1969-12-31"], ["b", "a"]),
        (["--limit", "1"], ["b"]),
    ]:
        result = run_cli("dead", "--json", *filters)
        listed = [dead_letter["group"] for dead_letter in result.document["letters"]]
        assert (result.code, listed) == (0, groups), filters


def test_scheduled_messages_are_listed_soonest_first(helper: QueueHelper) -> None:
    later = publish("note", 1, group="a", delay=7200)
    sooner = publish("note", 2, group="b", delay=3600)

    document = run_cli("scheduled", "--json").document

    assert [message["id"] for message in document["messages"]] == [sooner, later]
    assert (document["total"], document["messages"][0]["group"]) == (2, "b")
    assert is_aware_time(document["messages"][0]["due_at"])
    assert sooner in run_cli("scheduled").stdout


def test_inspection_is_read_only(helper: QueueHelper) -> None:
    populate(helper)
    helper.dead_letter("dead")
    before = dump_keys(helper)

    for subcommand in (
        ["stats"],
        ["groups"],
        ["explain", "due"],
        ["peek", "due"],
        ["dead"],
        ["scheduled"],
    ):
        run_cli(*subcommand)

        assert dump_keys(helper) == before, subcommand


def create_rate_limited_group(helper: QueueHelper) -> None:
    """Create a group that has reached its rate limit."""
    helper.queue.set_rate("1/h", "limited")
    helper.publish("limited", 1, 2)
    helper.transport.ack(helper.claim())
    assert helper.transport.claim("worker", 60) is None


def test_group_list_shows_rate_limited_and_scheduled_groups(helper: QueueHelper) -> None:
    create_rate_limited_group(helper)
    publish("note", 1, group="held", delay=7200, hold=True)

    listed = run_cli("groups", "--state", "parked", "--json").document["groups"]
    _, first, second = run_cli("groups", "--state", "parked").stdout.splitlines()

    assert [(view["group"], view["state"], view["rate"]) for view in listed] == [
        ("limited", "rate-limited", "1/h"),
        ("held", "scheduled", ""),
    ]
    assert first.split("  ")[0] == "limited"
    assert re.search(r"in (1 h 0|5\d) min", first)
    assert first.endswith("rate 1/h")
    assert "scheduled" in second
    assert re.search(r"in (2 h 0|1 h 5\d) min", second)


def test_group_list_shows_stopped_state_and_rate_limit(
    helper: QueueHelper,
) -> None:
    helper.publish("group")
    helper.queue.stop("planned maintenance")
    helper.queue.set_rate("100/s")

    stopped, rate, _, group = run_cli("groups", "--state", "due").stdout.splitlines()
    document = run_cli("groups", "--json").document

    assert stopped.endswith(": planned maintenance")
    assert rate == "queue rate limit: 100/s"
    assert group.startswith("group")
    assert is_aware_time(document["stopped_since"])
    assert (document["stopped_reason"], document["rate"]) == ("planned maintenance", "100/s")


def test_explain_shows_stopped_state_and_rate_limit(helper: QueueHelper) -> None:
    create_rate_limited_group(helper)
    helper.queue.stop("planned maintenance")

    text = run_cli("explain", "limited").stdout
    document = run_cli("explain", "limited", "--json").document

    lines = dict(line.split("  ", 1) for line in text.splitlines() if "  " in line)
    assert text.startswith("Group limited is delayed by its rate limit")
    assert lines["rate limit"].strip() == "1/h"
    assert "planned maintenance" in text.splitlines()[0]
    assert lines["queue stopped"].strip().startswith("2")
    assert (document["rate"], document["stopped_reason"]) == ("1/h", "planned maintenance")


def test_explain_shows_the_topic_of_the_stuck_message(helper: QueueHelper) -> None:
    ids = [publish(topic, 1, group="wide", width=2) for topic in ("running", "failing", "waiting")]
    helper.claim()
    helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "RuntimeError: boom"))
    helper.publish("due", topic="unseen")

    assert ids[1] in run_cli("explain", "wide").stdout
    for group, topic in (("wide", "failing"), ("due", "unseen")):
        assert topic in run_cli("explain", group).stdout
        assert run_cli("explain", group, "--json").document["topic"] == topic

"""Do the verbs that look say what is there, to people and to scripts, and change nothing?"""

from __future__ import annotations

import datetime
import re

from groupqueue import publish
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.snapshot import encode_running
from tests.management.conftest import QueueHelper, everything, run_cli
from tests.servers import wait_for_next_ms
from tests.table_rows import row

# The names that scripts rely on.
TIER_NAMES = {
    "tier",
    "groups",
    "due",
    "leased",
    "parked",
    "held",
    "messages",
    "longest_wait_seconds",
}
GROUP_NAMES = {
    "group",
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
    "topic",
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
MESSAGE_NAMES = {"id", "topic", "published_at", "size_bytes"}
LETTER_NAMES = {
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
}


def is_aware_time(text: str) -> bool:
    return datetime.datetime.fromisoformat(text).tzinfo is not None


def fill(helper: QueueHelper) -> None:
    """Bring a group into each state."""
    helper.halt("halted")
    helper.park("parked")
    helper.publish("leased", 1, 2, tier=3)
    helper.claim("worker-7")
    helper.publish("paused")
    helper.queue.pause("paused", "data fix")
    helper.publish("due")


def test_stats_count_everything(helper: QueueHelper) -> None:
    fill(helper)
    helper.dead_letter("buried")
    about = {"host": "a", "pid": 3, "running": encode_running([("note", "leased", 1.5)])}
    beat = calls.heartbeat(helper.queue.prefix, "worker-7", about, kept_ms=60_000)
    helper.transport.perform(beat)

    said = run_cli("stats", "--json")

    assert said.code == 0
    document = said.document
    assert set(document) == {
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
    assert all(set(tier) == TIER_NAMES for tier in document["tiers"])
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


def test_stats_are_a_table_for_people(helper: QueueHelper) -> None:
    fill(helper)

    said = run_cli("stats")

    lines = said.stdout.splitlines()
    assert lines[0].startswith("default at ")
    [total] = [line.split() for line in lines if line.startswith("all ")]
    assert total[1:7] == ["5", "1", "1", "1", "2", "6"]
    assert "1 halted groups, 0 dead letters" in said.stdout
    assert "no workers" in said.stdout


def test_stats_say_that_the_queue_is_stopped_and_at_which_rate_it_goes(helper: QueueHelper) -> None:
    plain = run_cli("stats")
    assert "stopped" not in plain.stdout
    assert "rate" not in plain.stdout
    document = run_cli("stats", "--json").document
    assert [document[name] for name in ("stopped_since", "stopped_reason")] == [None, ""]
    assert [document[name] for name in ("rate", "group_rate")] == ["", ""]

    helper.queue.stop("moving\x1bhouse")
    helper.queue.set_rate("100/s")

    _, stopped, rate, *_ = run_cli("stats").stdout.splitlines()
    assert stopped.startswith("stopped since 2")
    assert stopped.endswith(": moving house")
    assert rate == "rate of the whole queue: 100/s"
    document = run_cli("stats", "--json").document
    assert is_aware_time(document["stopped_since"])
    assert (document["stopped_reason"], document["rate"]) == ("moving house", "100/s")


def test_stats_say_that_the_servers_clock_went_back(helper: QueueHelper) -> None:
    fill(helper)
    assert "clock" not in run_cli("stats").stdout

    helper.transport.client.incrby(f"{helper.queue.prefix}:fence", 7_200_000_000)

    said = run_cli("stats").stdout.splitlines()[1]
    assert re.fullmatch(r"the server's clock went back and is .+ behind its last lease", said)
    assert 7100 < run_cli("stats", "--json").document["clock_back_seconds"] <= 7200


def test_stats_tell_the_rates_of_the_settings_unless_an_operator_has_said_otherwise(
    helper: QueueHelper, settings
) -> None:
    connection = settings.GROUPQUEUE["default"]["CONNECTION"]
    rates = {"queue": "100/s", "group": "10/m:4"}
    settings.GROUPQUEUE = {"default": {"CONNECTION": connection, "RATE": rates}}

    said = run_cli("stats")
    assert said.stdout.splitlines()[1:3] == [
        "rate of the whole queue: 100/s",
        "rate of each group: 10/m:4",
    ]
    helper.queue.set_rate("none")
    document = run_cli("stats", "--json").document
    assert (document["rate"], document["group_rate"]) == ("none", "10/m:4")


def test_stats_exit_with_4_beyond_a_limit_and_say_which(helper: QueueHelper) -> None:
    fill(helper)
    helper.dead_letter("buried", 1, 2)
    helper.client.zadd(f"{helper.queue.prefix}:ready:0", {"due": 1})

    for option, limit, name in [
        ("--max-lag", 0.5, "lag_seconds"),
        ("--max-dead", 1, "dead_letters"),
        ("--max-halted", 0, "halted"),
    ]:
        said = run_cli("stats", "--json", option, limit)

        assert said.code == 4, option
        assert name in said.error
        [exceeded] = said.document["exceeded"]
        assert exceeded["name"] == name
        assert exceeded["found"] > exceeded["limit"] == limit


def test_stats_within_their_limits_exit_with_0(helper: QueueHelper) -> None:
    fill(helper)
    helper.dead_letter("buried", 1, 2)

    said = run_cli("stats", "--max-lag", 3600, "--max-dead", 2, "--max-halted", 1, "--json")

    assert (said.code, said.document["exceeded"]) == (0, [])


def test_groups_are_listed_by_state(helper: QueueHelper) -> None:
    fill(helper)

    for state, expected in [
        ("due", [("due", "due")]),
        ("leased", [("leased", "leased")]),
        ("parked", [("parked", "parked")]),
        ("held", [("halted", "halted"), ("paused", "paused")]),
    ]:
        listed = run_cli("groups", "--state", state, "--json").document["groups"]
        assert [(view["group"], view["state"]) for view in listed] == expected
        assert all(set(view) == GROUP_NAMES for view in listed)
        text = run_cli("groups", "--state", state).stdout
        assert [line.split()[0] for line in text.splitlines()[1:]] == [name for name, _ in expected]
    every = run_cli("groups", "--json").document["groups"]
    assert [view["group"] for view in every] == ["due", "leased", "parked", "halted", "paused"]


def test_groups_are_bounded(helper: QueueHelper) -> None:
    for number in range(5):
        helper.publish(f"group-{number}")

    assert len(run_cli("groups", "--limit", 3, "--json").document["groups"]) == 3


def test_groups_tell_how_long_and_why(helper: QueueHelper) -> None:
    fill(helper)

    text = run_cli("groups").stdout

    rows = {line.split()[0]: line for line in text.splitlines()[1:]}
    assert "left" in rows["leased"]
    assert "worker-7" in rows["leased"]
    assert re.search(r"in (1 h 0|5\d) min", rows["parked"])
    assert "RuntimeError: out of paint" in rows["parked"]
    assert "max_attempts; RuntimeError: boom" in rows["halted"]
    assert "data fix" in rows["paused"]


def wide_with_halted_messages(helper: QueueHelper) -> list[str]:
    """Fill a wide group of which two messages are halted, one in flight and one waits."""
    ids = [publish("note", n, group="wide", width=3, on_commit=False) for n in range(4)]
    for _ in range(2):
        helper.transport.settle(Settlement.halt(helper.claim(), "max_attempts", "boom"))
    helper.claim("worker-7")
    return ids


def test_started_messages_of_a_wide_group_are_listed_with_their_ids(helper: QueueHelper) -> None:
    first, second, third, _ = wide_with_halted_messages(helper)

    text = run_cli("groups").stdout
    views = run_cli("groups", "--state", "held", "--all", "--json").document["groups"]

    for identifier in (first, second, third):
        assert f"wide {identifier}" in text
    assert "wide (1 of 3)" in text
    assert [(view["group"], view["head_id"], view["is_started"]) for view in views] == [
        ("wide", first, True),
        ("wide", second, True),
    ]
    assert f"wide {second}" in run_cli("groups", "--state", "held", "--all").stdout


def test_a_wide_group_is_explained(helper: QueueHelper) -> None:
    wide_with_halted_messages(helper)

    document = run_cli("explain", "wide", "--json").document
    text = run_cli("explain", "wide").stdout

    assert (document["width"], document["in_flight"], document["depth"]) == (3, 1, 1)
    assert (document["started"], document["halted"]) == (3, 2)
    assert document["state"] == "leased"
    assert "1 of 3 messages are in flight, 1 wait; 2 were given up" in document["reason"]
    rows = [line.rsplit(maxsplit=1) for line in text.splitlines()]
    assert ["width", "3"] in rows
    assert ["in flight", "1"] in rows


def test_peek_shows_a_wide_groups_started_messages_too(helper: QueueHelper) -> None:
    ids = wide_with_halted_messages(helper)

    document = run_cli("peek", "wide", "--json").document

    assert document["depth"] == 4
    assert {message["id"] for message in document["messages"]} == set(ids)
    assert document["messages"][-1]["id"] == ids[-1]


def test_any_number_of_halted_groups_is_counted_and_watched(helper: QueueHelper) -> None:
    halts = {f"group-{number}": "halted 1700000000000 max_attempts" for number in range(3044)}
    pauses = {f"other-{number}": "paused 1700000000000 why" for number in range(2000)}
    helper.client.hset(f"{helper.queue.prefix}:paused", mapping=halts | pauses)

    assert run_cli("stats", "--json").document["halted"] == 3044
    said = run_cli("stats", "--max-halted", 3043)
    assert (said.code, said.error) == (4, "halted is 3,044, more than 3,043")
    assert run_cli("stats", "--max-halted", 3044).code == 0


def test_every_held_group_is_counted_and_can_be_listed_halted_ones_first(
    helper: QueueHelper,
) -> None:
    for number in range(300):
        helper.queue.pause(f"paused-{number:03}")
    helper.halt("halted")

    assert run_cli("stats", "--json").document["halted"] == 1
    assert run_cli("groups", "--limit", 1, "--json").document["groups"][-1]["group"] == "halted"
    every = run_cli("groups", "--state", "held", "--all", "--json").document["groups"]
    paused = [f"paused-{number:03}" for number in range(300)]
    assert [view["group"] for view in every] == ["halted", *paused]


def test_only_held_groups_can_be_listed_as_a_whole(helper: QueueHelper) -> None:
    assert run_cli("groups", "--all").code == 2
    assert run_cli("groups", "--state", "due", "--all").code == 2


def test_explain_tells_state_and_reason(helper: QueueHelper) -> None:
    fill(helper)

    for group in ("due", "leased", "parked", "paused", "halted"):
        said = run_cli("explain", group, "--json")

        document = said.document
        assert set(document) == GROUP_NAMES | {
            "queue",
            "reason",
            "groups_ahead",
            "groups_above",
            "leased_since",
            "holder_fields",
            "abandoned",
            "stopped_since",
            "stopped_reason",
        }
        assert (said.code, document["group"], document["state"]) == (0, group, group)
        assert document["reason"]
        text = run_cli("explain", group).stdout
        assert dict(line.split(maxsplit=1) for line in text.splitlines())["state"] == group


def test_explain_names_the_holder(helper: QueueHelper) -> None:
    fill(helper)
    beat = calls.heartbeat(helper.queue.prefix, "worker-7", {"host": "a", "pid": 3}, kept_ms=60_000)
    helper.transport.perform(beat)

    document = run_cli("explain", "leased", "--json").document

    assert (document["holder"], document["holder_fields"]) == (
        "worker-7",
        {"host": "a", "pid": "3"},
    )
    assert is_aware_time(document["leased_since"])
    assert "host=a pid=3" in run_cli("explain", "leased").stdout


def test_explain_tells_the_place_in_line(helper: QueueHelper) -> None:
    helper.publish("first")
    helper.publish("second")
    helper.publish("urgent", tier=4)

    document = run_cli("explain", "second", "--json").document

    assert (document["groups_ahead"], document["groups_above"]) == (1, 1)
    assert (
        "1 groups have waited longer, 1 are in higher tiers" in run_cli("explain", "second").stdout
    )


def test_a_mistyped_group_is_an_error_that_names_those_that_are_alike(helper: QueueHelper) -> None:
    for group in ("order-17", "order-18", "customer-17"):
        helper.publish(group)
    reason = "no messages: never published, or all handled or set aside"

    for mistyped in ("ordre-17", "ORDER-17", "order-177", "rder-17"):
        with row(mistyped):
            said = run_cli("explain", mistyped, "--json")
            assert (said.code, said.document["state"], said.document["reason"]) == (
                *(1, "empty"),
                reason,
            )
            assert said.document["alike"][0] == "order-17"
            assert "has no messages; alike: order-17" in said.error
            assert run_cli("peek", mistyped).error == said.error
    said = run_cli("explain", "nowhere")
    assert (said.code, said.error) == (1, "group nowhere has no messages")


def beat(helper: QueueHelper, worker: str, *running: tuple[str, str, float]) -> None:
    """Have a worker say that it is alive, and what its handlers are at."""
    fields = {"host": "a", "pid": 3, "running": encode_running(running)}
    # Heartbeats have ms precision: they cannot be ordered against events of the same ms.
    wait_for_next_ms(helper.client)
    helper.transport.perform(calls.heartbeat(helper.queue.prefix, worker, fields, kept_ms=600_000))
    wait_for_next_ms(helper.client)


def test_a_worker_that_is_silent_is_not_said_to_handle_anything(helper: QueueHelper) -> None:
    helper.publish("group")
    helper.claim("worker-7")
    beat(helper, "worker-7", ("note", "group", 0))
    assert helper.queue.explain("group").reason == "worker-7 handles its head"
    workers = f"{helper.queue.prefix}:workers"
    helper.client.zadd(workers, {"worker-7": helper.client.zscore(workers, "worker-7") - 40_000})

    explained = run_cli("explain", "group").stdout
    [seconds] = re.findall(
        r"worker-7 has its head and has been silent for (\d+) seconds", explained
    )
    assert 40 <= int(seconds) <= helper.queue.explain("group").group.holder_silent_seconds + 1
    assert re.search(r"worker-7 \(silent ([45]\d s|\d min)", run_cli("groups").stdout)


def test_a_stuck_handler_is_still_shown_when_its_group_was_released(helper: QueueHelper) -> None:
    helper.publish("group", 1, 2)
    helper.claim("stuck")
    beat(helper, "stuck", ("note", "group", 7200))

    said = run_cli("release", "group", "--yes")
    assert said.stdout == "released group group; worker stuck may be at it still, see explain\n"
    assert helper.queue.explain("group").abandoned == ()  # what it said before may have ended since
    beat(helper, "stuck", ("note", "group", 7205), ("note", "other", 1))

    told = "worker stuck (process 3 on a) has been at an earlier delivery for 7,205 seconds"
    assert told in run_cli("explain", "group").stdout
    helper.claim("another")
    beat(helper, "another", ("note", "group", 0))
    beat(helper, "stuck", ("note", "group", 7210))
    found = helper.queue.explain("group")
    assert [worker.id for worker in found.abandoned] == ["stuck"]
    assert [running.group for running in found.abandoned[0].running] == ["group"]
    assert "2 h 0 min" in run_cli("stats").stdout


def test_a_queue_whose_rate_is_used_up_says_so(helper: QueueHelper) -> None:
    helper.queue.set_rate("1/m")
    helper.publish("first")
    assert "rate of the whole queue: 1/m\n" in run_cli("stats").stdout
    helper.claim()
    helper.publish("second")

    assert "1/m; it is used up, and due groups wait for it" in run_cli("stats").stdout
    assert run_cli("stats", "--json").document["is_rate_limited"] is True


def test_a_paused_group_without_messages_is_paused(helper: QueueHelper) -> None:
    helper.queue.pause("group")

    document = run_cli("explain", "group", "--json").document

    assert document["state"] == "paused"
    assert "will wait" in document["reason"]


def test_peek_shows_messages_and_no_payload_unless_asked(helper: QueueHelper) -> None:
    ids = helper.publish("group", "secret-0", "secret-1", "secret-2", topic="note")

    said = run_cli("peek", "group", "--json")

    document = said.document
    assert (document["group"], document["depth"], document["start"]) == ("group", 3, 0)
    assert [message["id"] for message in document["messages"]] == ids
    assert all(set(message) == MESSAGE_NAMES for message in document["messages"])
    assert "secret" not in said.stdout + run_cli("peek", "group").stdout


def test_peek_shows_payloads_when_asked(helper: QueueHelper) -> None:
    helper.publish("group", {"n": 1})

    [message] = run_cli("peek", "group", "--payloads", "--json").document["messages"]

    assert (message["payload"], message["headers"]) == ({"n": 1}, {})
    assert '{"n": 1}' in run_cli("peek", "group", "--payloads").stdout


def test_peek_pages(helper: QueueHelper) -> None:
    ids = helper.publish("group", *range(10))

    document = run_cli("peek", "group", "--start", 4, "--limit", 2, "--json").document

    assert [message["id"] for message in document["messages"]] == ids[4:6]
    assert document["depth"] == 10
    assert "no messages there" in run_cli("peek", "group", "--start", 10).stdout


def test_peek_shows_what_no_codec_can_read(helper: QueueHelper) -> None:
    helper.transport.publish("group", b"\xff not JSON")

    [message] = run_cli("peek", "group", "--payloads", "--json").document["messages"]

    assert (message["topic"], message["payload"]) == ("", None)


def test_dead_letters_are_listed_newest_first(helper: QueueHelper) -> None:
    helper.dead_letter("a", "secret-1", reason="max_attempts")
    helper.dead_letter("b", "secret-2", topic="other", reason="rejected")

    said = run_cli("dead", "--json")

    document = said.document
    assert document["total"] == 2
    assert [letter["group"] for letter in document["letters"]] == ["b", "a"]
    assert all(set(letter) == LETTER_NAMES for letter in document["letters"])
    assert document["letters"][0]["message"]["topic"] == "other"
    assert is_aware_time(document["letters"][0]["died_at"])
    text = run_cli("dead").stdout
    assert "2 shown, 2 in all" in text
    assert "secret" not in said.stdout + text


def test_dead_letters_are_narrowed_down(helper: QueueHelper) -> None:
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
        said = run_cli("dead", "--json", *filters)
        found = [letter["group"] for letter in said.document["letters"]]
        assert (said.code, found) == (0, groups), filters


def test_scheduled_messages_are_listed_soonest_first(helper: QueueHelper) -> None:
    later = publish("note", 1, group="a", delay=7200)
    sooner = publish("note", 2, group="b", delay=3600)

    document = run_cli("scheduled", "--json").document

    assert [message["id"] for message in document["messages"]] == [sooner, later]
    assert (document["total"], document["messages"][0]["group"]) == (2, "b")
    assert is_aware_time(document["messages"][0]["due_at"])
    assert sooner in run_cli("scheduled").stdout


def test_looking_writes_nothing(helper: QueueHelper) -> None:
    fill(helper)
    helper.dead_letter("buried")
    before = everything(helper)

    for verb in (
        ["stats"],
        ["groups"],
        ["explain", "due"],
        ["peek", "due"],
        ["dead"],
        ["scheduled"],
    ):
        run_cli(*verb)

        assert everything(helper) == before, verb


def limited(helper: QueueHelper) -> None:
    """Bring a group where its rate does not let it go."""
    helper.queue.set_rate("1/h", "limited")
    helper.publish("limited", 1, 2)
    helper.transport.ack(helper.claim())
    assert helper.transport.claim("worker", 60) is None


def test_groups_show_a_rate_and_what_it_holds_back(helper: QueueHelper) -> None:
    limited(helper)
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


def test_groups_say_that_the_queue_is_stopped_and_at_which_rate_it_goes(
    helper: QueueHelper,
) -> None:
    helper.publish("group")
    helper.queue.stop("moving house")
    helper.queue.set_rate("100/s")

    stopped, rate, _, group = run_cli("groups", "--state", "due").stdout.splitlines()
    document = run_cli("groups", "--json").document

    assert stopped.endswith(": moving house")
    assert rate == "rate of the whole queue: 100/s"
    assert group.startswith("group")
    assert is_aware_time(document["stopped_since"])
    assert (document["stopped_reason"], document["rate"]) == ("moving house", "100/s")


def test_explain_tells_of_a_rate_and_of_a_stop(helper: QueueHelper) -> None:
    limited(helper)
    helper.queue.stop("moving house")

    text = run_cli("explain", "limited").stdout
    document = run_cli("explain", "limited", "--json").document

    lines = dict(line.split("  ", 1) for line in text.splitlines() if "  " in line)
    assert lines["state"].strip() == "rate-limited"
    assert lines["rate"].strip() == "1/h"
    assert "all of the queue is stopped: moving house" in lines["reason"]
    assert lines["queue stopped"].strip().startswith("2")
    assert (document["rate"], document["stopped_reason"]) == ("1/h", "moving house")

"""Tests for `find --payloads`."""

from __future__ import annotations

import itertools
import json
import zlib
from collections.abc import Mapping
from typing import Any

import pytest

from groupqueue import Outgoing, get_queue, publish, publish_many
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import Content
from groupqueue.reports import payload_finder
from groupqueue.testing import fake_redis, reset_fake_redis
from tests.configuration import configure_queue
from tests.management.conftest import QueueHelper, run_cli

pytestmark = [pytest.mark.usefixtures("default_client"), pytest.mark.slow]


class CompressingCodec:
    def encode(self, topic: str, payload: Any, headers: Mapping[str, Any] | None) -> bytes:
        return zlib.compress(json.dumps([topic, payload]).encode())

    def decode(self, body: bytes) -> Content:
        topic, payload = json.loads(zlib.decompress(body))
        return Content(topic, payload, {})


def find(text: str, *options: object) -> Any:
    return run_cli("find", "--payloads", "--json", *options, "--", text).document


def find_ids(text: str, *options: object) -> list[str]:
    return [match["message"]["id"] for match in find(text, *options)["matches"]]


@pytest.mark.parametrize("width", [None, 2])
def test_messages_are_found_in_every_source(helper: QueueHelper, width: int | None) -> None:
    ids = [publish("t", ["ada", n], group="g", width=width, on_commit=False) for n in range(3)]
    helper.transport.settle(Settlement.dead(helper.claim(), "why", "boom"))
    helper.transport.settle(Settlement.halt(helper.claim(), "why", "boom"))
    later = publish("t", ["ada"], group="g", delay="1h", on_commit=False)
    helper.publish("other", "bob")
    helper.queue.pause("other")

    result = find("ADA")

    assert [
        (item["source"], item["group"], item["message"]["id"]) for item in result["matches"]
    ] == [
        ("halted", "g", ids[1]),
        ("dead", "g", ids[0]),
        ("queued", "g", ids[2]),
        ("scheduled", "g", later),
    ]
    assert result["matches"][1]["entry"] == helper.queue.dead_letters().letters[0].entry
    assert (result["scanned"], result["is_complete"]) == (5, True)
    assert find_ids("ada", "--source", "dead") == [ids[0]]
    assert run_cli("find", "carol", "--payloads").code == 1


def test_text_is_matched_after_decoding(helper: QueueHelper, settings: Any) -> None:
    helper.publish("corrupt", "Straße")  # The codec raises zlib.error for this body.
    configure_queue(settings, CODEC=CompressingCodec())
    payload = {"pad": "x" * 500, "to": 'Große Straße "Zoë" 東京\x1b', "total": 17}
    message_id = publish("t", payload, group="g", on_commit=False)

    for text in ("GROSSE STRASSE", '"Zoe\u0308"', "東京", '"total": 17'):
        assert find_ids(text) == [message_id], text
    assert "東京" in run_cli("find", "東京", "--payloads").stdout


def test_redacted_values_do_not_match(settings: Any, caplog: pytest.LogCaptureFixture) -> None:
    for name in ("Ada", "Bob"):
        publish("t", {"card": "4242-1", "name": name}, group="g", on_commit=False)
    configure_queue(settings, SHOW_PAYLOADS=lambda _, payload: payload | {"card": "…"})

    assert find("4242-1") == find("4242-2")
    assert find("ada")["matches"][0]["message"]["payload"] == {"card": "…", "name": "Ada"}
    configure_queue(settings, SHOW_PAYLOADS=lambda _, payload: payload["missing"])
    assert find_ids("ada") == []
    assert caplog.text.count("SHOW_PAYLOADS raised") == 1
    configure_queue(settings, SHOW_PAYLOADS=False)
    assert run_cli("find", "ada", "--payloads").code == 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "groups"), [({"SHARDS": 2}, 1200), ({}, 30), ({"CONNECTION": fake_redis}, 30)]
)
def test_continued_search_finds_each_message_once(
    settings: Any, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], groups: int
) -> None:
    reset_fake_redis()
    configure_queue(settings, **options)
    monkeypatch.setattr(payload_finder, "MAX_SCANNED", 90)
    messages = [Outgoing("t", number % 2, group=f"g{number}") for number in range(groups)]
    messages += [Outgoing("t", 0, group="deep")] * 100 + [Outgoing("t", 1, group="deep")] * 50
    messages += [Outgoing("t", 1, group="later", delay="1h")] * 50
    ids = publish_many(messages, on_commit=False)
    for message_id in ids[groups : groups + 100]:
        get_queue().skip("deep", message_id)

    pages = [find("1", "--limit", 40)]
    while cursor := pages[-1]["cursor"]:
        assert pages[-1]["remaining"]
        pages.append(find("1", "--limit", 40, "--cursor", cursor))

    found = [match["message"]["id"] for page in pages for match in page["matches"]]
    assert sorted(found) == sorted(itertools.compress(ids, (item.payload for item in messages)))
    assert sum(page["scanned"] for page in pages) == len(messages)
    assert all(page["scanned"] <= 90 and len(page["matches"]) <= 40 for page in pages)


def test_handling_messages_does_not_hide_others_from_a_continued_search(
    helper: QueueHelper,
) -> None:
    ids = helper.publish("g", *["ada"] * 6)
    first = find("ada", "--limit", 2)
    for _ in range(2):
        helper.transport.ack(helper.claim())

    found = find_ids("ada", "--cursor", first["cursor"])

    assert {*found, *(match["message"]["id"] for match in first["matches"])} == set(ids[2:])


def test_search_stops_at_its_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payload_finder, "MAX_SECONDS", 0)

    result = run_cli("find", "ada", "--payloads")

    assert "Not yet fully searched: dead letters, queued messages" in result.stdout
    assert "--cursor dead." in result.stdout


@pytest.mark.parametrize(
    "arguments",
    [
        ("x" * 1001, "--payloads"),
        (" ", "--payloads"),
        ("a", "--payloads", "--cursor", "nonsense"),
        ("a", "--payloads", "--cursor", "queued.0.1-1.0.0."),
        ("a", "--payloads", "--cursor", "queued.0.0.0.0.", "--source", "dead"),
        ("a", "--source", "dead"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: tuple[str, ...]) -> None:
    assert run_cli("find", *arguments).code == 2

"""Tests for the admin's action buttons."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

import pytest
import redis
from django.contrib.admin.models import CHANGE, LogEntry
from django.http import HttpResponse
from django.test import Client
from django.urls import reverse

from groupqueue.core.calls import Settlement
from groupqueue.core.text_formatting import printable
from groupqueue.queues import get_queue
from groupqueue.transport.redis import RedisTransport
from support.servers import Server, free_port
from tests.admin.conftest import (
    Configure,
    act_url,
    admin_url,
    control_url,
    get_groups,
    get_page,
    publish_and_claim,
)

pytestmark = pytest.mark.django_db

UNUSUAL_NAME = 'a/b "c" <d>&%41\x00\r\n\u202e日本'


def halt(shard: RedisTransport, group: str, *, messages: int) -> str:
    """Halt a group and return its first message's id. No other group may be due."""
    for _ in range(messages):
        shard.publish(group, b"")
    lease = shard.claim("worker-1", visibility=300)
    assert lease is not None
    shard.settle(Settlement.halt(lease, "max_attempts", "ValueError"))
    return lease.id


def get_messages(response: HttpResponse) -> list[tuple[str, str]]:
    """Return the (level, text) pairs of the response's admin messages."""
    return [(message.level_tag, str(message)) for message in response.context["messages"]]


def get_levels(response: HttpResponse) -> list[str]:
    return [level for level, _ in get_messages(response)]


def test_pause_records_user(manager: Client, shard: RedisTransport) -> None:
    shard.publish("order-17", b"")
    form = get_groups(manager, "waiting").action("pause", "order-17")

    response = manager.post(form.action, form.fields, follow=True)

    (held,) = get_queue().snapshot().held
    assert (held.group, held.state) == ("order-17", "paused")
    assert held.held_reason == "by operator-0"
    assert get_levels(response) == ["success"]
    assert shard.claim("worker-1", visibility=30) is None


def test_resume_resets_attempt_count(manager: Client, shard: RedisTransport) -> None:
    head = halt(shard, "order-17", messages=2)
    form = get_groups(manager, "held").action("resume", "order-17")

    response = manager.post(form.action, form.fields, follow=True)

    assert get_levels(response) == ["success"]
    lease = shard.claim("worker-1", visibility=30)
    assert lease is not None
    assert (lease.id, lease.failures, lease.deliveries) == (head, 0, 1)


def test_skip_moves_first_message_to_dead_letters(
    manager: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    head = halt(shard, "order-17", messages=2)
    form = get_groups(manager, "held").action("skip", "order-17")
    assert form.fields["message"] == head

    response = manager.post(form.action, form.fields, follow=True)

    [(level, text)] = get_messages(response)
    assert level == "success"
    assert head in text
    assert default_client.xlen(f"{shard.prefix}:dead") == 1
    lease = shard.claim("worker-1", visibility=30)
    assert lease is not None
    assert lease.id != head


def test_corrupt_message_can_be_skipped(
    manager: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    default_client.rpush(f"{shard.prefix}:q:order-17", b"\xff\n junk")
    halt(shard, "order-17", messages=1)
    form = get_groups(manager, "held").action("skip", "order-17")

    response = manager.post(form.action, form.fields, follow=True)

    [(level, _)] = get_messages(response)
    assert level == "success"
    [(_, dead_letter)] = default_client.xrange(f"{shard.prefix}:dead")
    assert dead_letter[b"element"] == b"\xff\n junk"


def test_submitting_skip_form_twice_skips_only_one_message(
    manager: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    halt(shard, "order-17", messages=3)
    form = get_groups(manager, "held").action("skip", "order-17")

    manager.post(form.action, form.fields)
    response = manager.post(form.action, form.fields | {"request": "another tab"}, follow=True)

    assert default_client.llen(f"{shard.prefix}:q:order-17") == 2
    (level, text), *_ = get_messages(response)[-1:]
    assert level == "warning"
    assert "Nothing was skipped" in text
    assert LogEntry.objects.count() == 1


def test_leased_message_cannot_be_skipped(
    manager: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    shard.publish("order-17", b"")
    lease = shard.claim("worker-1", visibility=300)
    assert lease is not None

    fields = {"queue": "default", "group": "order-17", "message": lease.id}
    response = manager.post(act_url("skip"), fields, follow=True)

    ((level, text),) = get_messages(response)
    assert level == "warning"
    assert "running" in text
    assert default_client.llen(f"{shard.prefix}:q:order-17") == 1


def test_no_op_group_action_shows_warning_and_creates_no_log_entry(
    manager: Client, shard: RedisTransport
) -> None:
    shard.publish("order-17", b"")
    fields = {"queue": "default", "group": "order-17"}

    response = manager.post(act_url("resume"), fields, follow=True)
    assert get_levels(response) == ["warning"]
    get_queue().pause("order-17")
    response = manager.post(act_url("pause"), fields, follow=True)
    assert get_levels(response) == ["warning"]

    assert not LogEntry.objects.exists()


def test_action_creates_log_entry(manager: Client, shard: RedisTransport) -> None:
    head = halt(shard, "order-17", messages=2)
    form = get_groups(manager, "held").action("skip", "order-17")

    manager.post(form.action, form.fields)

    entry = LogEntry.objects.get()
    assert entry.object_repr == "default/order-17"
    assert entry.action_flag == CHANGE
    assert entry.user.get_username() == "operator-0"
    assert head in entry.get_change_message()


def test_group_page_offers_retry_only_if_it_would_have_an_effect(
    manager: Client, shard: RedisTransport
) -> None:
    for group in ("parked", "paused"):
        shard.nack(publish_and_claim(shard, group, 0, messages=1), 300, error="KeyError")
    get_queue().pause("paused")
    shard.publish("due", b"", 0)

    def offers_retry(group: str) -> bool:
        page = get_page(manager, admin_url("group"), group=group)
        return any(form.action == act_url("retry") for form in page.forms)

    assert offers_retry("parked")
    assert not offers_retry("paused")
    assert not offers_retry("due")


def test_group_page_buttons_perform_and_log_their_actions(
    manager: Client, shard: RedisTransport
) -> None:
    halt(shard, UNUSUAL_NAME, messages=3)
    queue, escaped, titles = get_queue(), printable(UNUSUAL_NAME), list[str]()

    def press(action: str, **data: str) -> str:
        form = get_page(manager, admin_url("group"), group=UNUSUAL_NAME).action(
            action, quote(UNUSUAL_NAME, safe="")
        )
        assert set(data) <= set(form.fields)
        response = manager.post(form.action, form.fields | data, follow=True)
        (level, text), *_ = get_messages(response)
        assert level == "error" or escaped in text
        titles.append(response.context["title"])
        return level

    assert press("retry") == "success"
    lease = shard.claim("worker-1", visibility=300)
    assert lease is not None
    assert press("release") == "success"
    assert press("set-tier", tier="3") == "success"
    assert press("rate", rate=" 10/m ") == "success"
    assert press("rate", rate="often") == "error"
    assert press("pause", why="a refund") == "success"
    view = queue.explain(UNUSUAL_NAME).group
    assert (view.tier, view.rate, view.held_reason) == (3, "10/m", "a refund (by operator-0)")
    assert press("purge") == "success"
    assert queue.peek(UNUSUAL_NAME).depth == 0

    assert titles == [f"Group {escaped}"] * 7
    entries = [
        (entry.action, entry.user, entry.reason) for entry in queue.audit_log(group=UNUSUAL_NAME)
    ]
    assert entries[:2] == [("purge", "operator-0", ""), ("pause", "operator-0", "a refund")]
    assert len(entries) == LogEntry.objects.count() == 6


def test_stopping_and_starting_a_queue_are_logged(
    manager: Client, shard: RedisTransport, page_url: str
) -> None:
    shard.publish("order-17", b"")
    (form,) = get_page(manager, page_url).controls()
    assert form.name() == "stop"

    response = manager.post(form.action, form.fields, follow=True)

    assert get_levels(response) == ["success"]
    assert get_queue().snapshot().stopped_reason == "by operator-0"
    assert shard.claim("worker-1", visibility=30) is None
    (form,) = get_page(manager, page_url).controls()
    assert form.name() == "start"
    response = manager.post(form.action, form.fields, follow=True)
    assert get_levels(response) == ["success"]
    assert shard.claim("worker-1", visibility=30) is not None
    entries = LogEntry.objects.order_by("pk")
    assert [entry.object_repr for entry in entries] == ["default", "default"]
    assert [entry.get_change_message().split()[0] for entry in entries] == ["Stopped", "Started"]
    url = entries[0].get_admin_url()
    assert url is not None
    assert manager.get(url)["Location"] == f"{page_url}?queue=default"


def test_no_op_queue_action_shows_warning_and_creates_no_log_entry(
    manager: Client, shard: RedisTransport
) -> None:
    response = manager.post(control_url("start"), {"queue": "default"}, follow=True)
    assert get_levels(response) == ["warning"]
    get_queue().stop()
    response = manager.post(control_url("stop"), {"queue": "default"}, follow=True)
    assert get_levels(response) == ["warning"]

    assert not LogEntry.objects.exists()


def test_log_entry_links_to_group_page(manager: Client, shard: RedisTransport) -> None:
    shard.publish("order/17", b"")
    manager.post(act_url("pause"), {"queue": "default", "group": "order/17"})
    url = LogEntry.objects.get().get_admin_url()
    assert url is not None
    assert url in manager.get(reverse("admin:index")).content.decode()

    response = manager.get(url)

    assert response["Location"] == f"{admin_url('group')}?queue=default&group=order%2F17"


def test_special_characters_survive_form_submission(manager: Client, shard: RedisTransport) -> None:
    shard.publish(UNUSUAL_NAME, b"")
    (form,) = get_groups(manager, "waiting").actions()
    # Browsers normalise line endings and drop NULs, so the value must contain neither.
    assert form.fields["group"].isascii()
    assert form.fields["group"].isprintable()

    manager.post(form.action, form.fields)

    assert [group.group for group in get_queue().snapshot().held] == [UNUSUAL_NAME]
    # Databases reject NULs, so the log stores the escaped name.
    entry = LogEntry.objects.get()
    assert "\x00" not in entry.object_id + entry.object_repr + entry.change_message
    assert "\\x00\\r\\n\\u202e日本" in entry.object_repr


def test_action_redirects_back_to_the_selected_queue(
    manager: Client, configure: Configure, default_server: Server, shard: RedisTransport,
    page_url: str,
) -> None:  # fmt: skip
    configure({name: {"CONNECTION": default_server.url} for name in ("default", "invoices")})

    response = manager.post(act_url("pause"), {"queue": "invoices", "group": "invoice-9"})

    assert response["Location"] == f"{page_url}?queue=invoices"
    assert get_queue("invoices").resume("invoice-9")
    assert not get_queue("default").resume("invoice-9")


def test_invalid_form_changes_nothing(manager: Client, shard: RedisTransport) -> None:
    group = {"group": "order-17"}

    assert manager.post(act_url("explode"), {"queue": "default", **group}).status_code == 404
    assert manager.post(act_url("pause"), {"queue": "nope", **group}).status_code == 404
    assert manager.post(act_url("pause"), group).status_code == 404
    assert manager.post(act_url("stop"), {"queue": "default", **group}).status_code == 404
    assert manager.post(control_url("pause"), {"queue": "default", **group}).status_code == 404
    assert manager.post(control_url("stop"), {"queue": "nope"}).status_code == 404
    assert manager.post(control_url("stop")).status_code == 404
    assert manager.post(act_url("pause"), {"queue": "default"}).status_code == 400
    response = manager.post(act_url("pause"), {"queue": "default", "group": "x" * 513}, follow=True)
    ((level, text),) = get_messages(response)
    assert level == "error"
    assert "513 bytes" in text

    assert not LogEntry.objects.exists()
    assert get_queue().snapshot().held == ()


def test_unavailable_redis_shows_error(manager: Client, configure: Configure) -> None:
    configure({"default": {"CONNECTION": f"redis://127.0.0.1:{free_port()}/0"}})

    for action in ("pause", "resume", "skip"):
        response = manager.post(
            act_url(action), {"queue": "default", "group": "order-17"}, follow=True
        )

        assert response.status_code == 200
        ((level, text),) = get_messages(response)
        assert level == "error"
        assert "Redis is not available" in text
    assert not LogEntry.objects.exists()


@pytest.mark.long
def test_action_times_out_on_unresponsive_server(
    manager: Client, configure: Configure, own_server: Server
) -> None:
    configure({"default": {"CONNECTION": own_server.url}})
    own_server.pause()
    try:
        fields = {"queue": "default", "group": "order-17"}
        response = manager.post(act_url("pause"), fields, follow=True)
    finally:
        own_server.resume()

    ((level, text),) = get_messages(response)
    assert level == "error"
    assert "may or may not" in text


def test_release_only_affects_the_displayed_lease(
    manager: Client, shard: RedisTransport, settings: Any
) -> None:
    settings.USE_THOUSAND_SEPARATOR = True  # Must not affect the token.
    lease = publish_and_claim(shard, "order-17", 0, messages=2)
    stale = get_page(manager, admin_url("group"), group="order-17").action("release", "order-17")
    shard.ack(lease)
    shard.claim("worker-2", visibility=300)

    assert get_levels(manager.post(stale.action, stale.fields, follow=True)) == ["warning"]
    form = get_page(manager, admin_url("group"), group="order-17").action("release", "order-17")
    without_effect = stale.fields | {"shown": ""}  # Then only the token tells the leases apart.
    assert get_levels(manager.post(stale.action, without_effect, follow=True)) == ["warning"]
    for token in ("", "x", "9" * 5000):
        response = manager.post(form.action, form.fields | {"token": token}, follow=True)
        assert get_levels(response) == ["error"]
    assert get_queue().explain("order-17").state == "leased"

    response = manager.post(form.action, form.fields, follow=True)
    assert get_levels(response) == ["success", "warning"]
    assert "worker-2" in get_messages(response)[1][1]
    assert get_queue().explain("order-17").state == "due"


def test_audit_log_failure_shows_warning(
    manager: Client, shard: RedisTransport, default_client: redis.Redis
) -> None:
    default_client.set(f"{shard.prefix}:log", "wrong type")

    response = manager.post(act_url("pause"), {"queue": "default", "group": "a"}, follow=True)

    assert get_levels(response) == ["success", "warning"]
    assert LogEntry.objects.count() == 1

"""Tests for duration strings, rates with unit names, and `retry_for`."""

from __future__ import annotations

import pytest

from groupqueue import Retry, Snooze, checks, conf, get_queue, handler, publish, registry
from groupqueue.core.rate_limits import parse_rate
from groupqueue.exceptions import GroupQueueError, HandlerError
from groupqueue.management.commands.run_group_workers import Command
from groupqueue.tasks.checks import check_task_retry_limits
from groupqueue.tasks.options import apply_settings
from groupqueue.testing import run_until_empty


@pytest.fixture(autouse=True)
def configure(settings, monkeypatch, default_client):
    monkeypatch.setattr(registry, "_handlers", {})
    original = settings.GROUPQUEUE["default"]

    def configure(**keys):
        settings.GROUPQUEUE = {"default": original | keys}

    return configure


def test_settings_accept_duration_strings():
    for key in (
        *("VISIBILITY_TIMEOUT", "MAX_BLOCK", "RETRY_FOR", "TRANSIENT_RETRY_FOR", "DEDUP_WINDOW"),
        *("HANDLER_TIMEOUT", "INBOX_RETENTION", "FAILOVER_TIMEOUT", "RELAY_INTERVAL"),
    ):
        assert conf.KEYS[key].check(key, "1.5m") == 90
    for key in ("DEAD_RETENTION", "HISTORY"):
        assert conf.KEYS[key].check(key, {"age": "3 days"}).max_age_seconds == 259_200
    assert conf.TASK_KEYS["RESULT_RETENTION"].check("", "2h") == 7200


def test_options_accept_duration_strings():
    declared = handler("t", coalesce=True, window="90s", timeout="15m")(lambda _: None)
    assert (declared.window_ms, declared.timeout_seconds) == (90_000, 900)
    assert Retry("15m").delay_seconds == Snooze("15min").delay_seconds == 900
    parser = Command().create_parser("manage.py", "run_group_workers")
    for name in ("visibility", "max_seconds", "shutdown_timeout", "conn_max_age"):
        assert vars(parser.parse_args([f"--{name.replace('_', '-')}=15m"]))[name] == 900
    assert parse_rate("10/min") == parse_rate("20/2 minutes") == parse_rate("10/m")


def test_ambiguous_duration_strings_are_rejected():
    for text in ("30", "5ms", "1M", "1 month", "-1s", ""):
        for use in (Retry, Snooze, lambda delay: publish("t", 1, group="g", delay=delay)):
            with pytest.raises(GroupQueueError, match=f"90s.*{text!r}"):
                use(text)


@pytest.mark.parametrize("error", [ValueError, ConnectionError])
@pytest.mark.parametrize("level", ["queue", "handler", "on_error"])
def test_retry_for_overrides_inherited_retry_limits(configure, level, error):
    options = {
        "queue": {},
        "handler": {"retry_for": "3d"},
        "on_error": {"max_attempts": 2, "on_error": {error: {"retry_for": "3d"}}},
    }
    configure(**{"RETRY_FOR": "3d"} if level == "queue" else {"MAX_ATTEMPTS": 2, "MAX_BLOCK": 5})

    @handler("t", backoff=("1h", "12h"), **options[level])
    def fail(_delivery):
        raise error

    fail.publish(1, group="g", delay="1m")
    *retries, _ = run_until_empty(advance_parked=True, raise_errors=False).failures

    assert round(sum(retry.parked_seconds for retry in retries) / 3600) == 72
    assert get_queue().explain("g").group.held_reason == "retry_for"
    assert not checks.check_retry_limits()


def test_retry_for_cannot_be_combined_with_other_limits(configure):
    for name in ("max_attempts", "max_block"):
        with pytest.raises(HandlerError, match=f"'3d'.*{name}=7"):
            handler("t", retry_for="3d", **{name: 7})
        configure(RETRY_FOR="3d", **{name.upper(): 7})
        assert name.upper() in conf.get_errors()[0].text


def test_check_warns_if_retries_run_out_before_the_max_block_duration_elapses(configure):
    configure(MAX_BLOCK="1h")
    handler("alone", max_block="3d")(lambda _: None)
    handler("explicit", max_block="3d", max_attempts=5)(lambda _: None)
    handler("reachable", max_block=10)(lambda _: None)

    for_queue, for_handler = checks.check_retry_limits()

    assert "1h" in for_queue.msg
    assert "'alone'" in for_handler.msg


def test_task_retry_limits_can_be_overridden_and_are_covered_by_a_system_check(settings):
    options = {"TASK_OPTIONS": {"shop.*": {"max_block": "3d"}}}
    backend = {"BACKEND": "groupqueue.tasks.GroupQueueBackend", "OPTIONS": options}
    settings.TASKS = {"default": backend}

    assert apply_settings("shop.pay", "default", {"retry_for": "1d"}) == {"retry_for": "1d"}
    assert any("shop.*" in warning.msg for warning in check_task_retry_limits())


def test_superseding_message_inherits_the_time_spent_snoozed(default_client):
    @handler("t", coalesce=True)
    def wait(_delivery):
        raise Snooze("1h")

    message_id, queue = wait.publish(1, group="g"), get_queue()
    run_until_empty()
    default_client.zincrby(f"{queue.prefix}:snoozed", -7_200_000, f"{message_id}g")
    newest = wait.publish(2, group="g")
    default_client.zadd(f"{queue.prefix}:ready:0", {"g": 1})
    run_until_empty()

    assert queue.explain("g").group.head_id == newest
    assert queue.snapshot().snoozed.longest_seconds // 3600 == 2

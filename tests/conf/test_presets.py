"""Tests for PRESET and its combination with explicit settings."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest
import redis

from groupqueue import checks, conf
from groupqueue.common import key_prefix_for_tests
from groupqueue.common.compat import get_old_name
from groupqueue.conf.presets import PRESETS
from groupqueue.core.retries import UNLIMITED_ATTEMPTS
from groupqueue.exceptions import ConfigurationError
from groupqueue.transport import connections, django_test_hooks

if TYPE_CHECKING:
    from pytest_django import Settings

RUN = "test-1798124916-5f3a9c01"
ORIGIN = "set by PRESET 'production'"


def configure(settings: Settings, **options: Any) -> conf.QueueConfig:
    queue = {"CONNECTION": "groupqueue.testing.fake_redis", "PRESET": "production"}
    settings.GROUPQUEUE = {"default": queue | options}
    return conf.get_config()


def test_preset_equals_its_values_written_out(settings: Settings) -> None:
    config = configure(settings)
    written = configure(settings, PRESET=None, **PRESETS["production"])

    assert written == replace(
        config, preset=written.preset, codec=written.codec, has_explicit_max_attempts=True
    )


@pytest.mark.parametrize(
    ("options", "attempts", "transient_seconds"),
    [
        ({"RETRY_FOR": "1d"}, UNLIMITED_ATTEMPTS, 86400),
        ({"RETRY_FOR": None, "MAX_BLOCK": None}, 12, 3600),
        ({"MAX_BLOCK": 60}, 12, 3600),
        ({"MAX_ATTEMPTS": 1}, 1, 3600),
        ({"MAX_ATTEMPTS": 3, "MAX_BLOCK": 60}, 3, 3600),
        ({"MAX_ATTEMPTS": 1, "TRANSIENT_RETRY_FOR": None}, 1, None),
        ({"MAX_ATTEMPTS": 1, "TRANSIENT_RETRY_FOR": 60}, 1, 60),
        ({"TRANSIENT_RETRY_FOR": None}, 12, 3600),
        ({get_old_name("GROUPQUEUE", "TRANSIENT_RETRY_FOR"): 60}, 12, 60),
    ],
)
def test_explicit_retry_limits_win(
    settings: Settings, options: dict[str, Any], attempts: int, transient_seconds: int | None
) -> None:
    policy = configure(settings, **options).policy

    assert policy.max_attempts == attempts
    assert policy.outage_seconds == transient_seconds
    assert policy.on_exhausted == "halt_named"


def test_features_can_be_turned_off(settings: Settings) -> None:
    config = configure(settings, OUTBOX=False, HANDLER_TIMEOUT=None, HISTORY=None)

    assert not any([config.outbox, config.durable, config.handler_timeout, config.history])


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"PRESET": "prod"}, "PRESET.*'production'"),
        ({"PRESET": ["production"]}, "PRESET.*'production'"),
        ({"RELAY_INTERVAL": 60}, ORIGIN),
        ({"RELAY_INTERVAL": 60, "DURABLE": True}, "with DURABLE, got"),
        ({"OUTBOX": False, "DURABLE": True}, "requires OUTBOX"),
        ({"RETRY_FOR": 60, "MAX_ATTEMPTS": 3}, "cannot be combined"),
    ],
)
def test_errors_name_their_cause(settings: Settings, options: dict[str, Any], error: str) -> None:
    with pytest.raises(ConfigurationError, match=error):
        configure(settings, **options)


@pytest.mark.parametrize(
    ("setting", "kept"), [(None, {"plain"}), (True, set()), (False, {"default", "plain"})]
)
def test_preset_resets_only_its_own_queue_unless_the_setting_differs(
    default_client: redis.Redis,
    settings: Settings,
    monkeypatch: pytest.MonkeyPatch,
    *,
    setting: bool | None,
    kept: set[str],
) -> None:
    cleanups = {lambda: True: "default", lambda: True: "plain"}
    monkeypatch.setenv(key_prefix_for_tests.VARIABLE, RUN)
    monkeypatch.setattr(key_prefix_for_tests, "_run_name", None)
    monkeypatch.setattr(key_prefix_for_tests, "record_server", lambda _: None)
    monkeypatch.setattr(key_prefix_for_tests, "row_cleanups", cleanups)
    monkeypatch.setattr(connections, "used_in_tests", {})
    plain = settings.GROUPQUEUE["default"]
    settings.GROUPQUEUE = {"default": plain | {"PRESET": "production"}, "plain": plain}
    settings.GROUPQUEUE_RESET_BETWEEN_TESTS = setting
    connections.get_transport("default")
    keys = {f"gq:{RUN}:{{{queue}:0}}:prio": queue for queue in settings.GROUPQUEUE}
    default_client.mset(keys)

    django_test_hooks.reset_queues()

    assert {queue for key, queue in keys.items() if default_client.exists(key)} == kept
    assert set(cleanups.values()) == kept


def test_warning_about_attempts_names_the_preset(settings: Settings) -> None:
    configure(settings, MAX_BLOCK="1d")

    assert ORIGIN in checks.check_retry_limits()[0].msg


def test_missing_outbox_app_is_named(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conf, "has_outbox", lambda: False)

    with pytest.raises(ConfigurationError, match=f"{ORIGIN}.*add 'groupqueue.outbox'"):
        configure(settings)


def test_missing_main_app_is_named(settings: Settings) -> None:
    configure(settings)

    with pytest.raises(ConfigurationError, match="add 'groupqueue' to INSTALLED_APPS"):
        settings.INSTALLED_APPS = ["groupqueue.outbox"]

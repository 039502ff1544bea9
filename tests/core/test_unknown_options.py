"""Tests for the errors that misspelled options and those of other task queues produce."""

from __future__ import annotations

import inspect

import pytest

from groupqueue import apublish, conf, handler, publish
from groupqueue.exceptions import ConfigurationError
from tests.table_rows import row


def test_handler_names_the_equivalent_option():
    for option, advice in [
        ("max_retries", "'max_attempts'"),
        ("max_retires", "'max_attempts'"),
        ("max_atempts", "'max_attempts'"),
        ("autoretry_for", "'on_error'"),
        ("job_timeout", "'timeout'"),
        ("retry_delay", "'backoff'"),
        ("queue_name", "'queue'"),
        ("run_every", "'every'"),
        ("rate_limit", "concurrency.*group_queues rate"),
        ("soft_time_limit", "no soft limit"),
        ("base", "reusing the decorator"),
        ("throws", "on_error.*'fail'"),
        ("countdown", "delay="),
        ("colour", "queue, batch"),
    ]:
        with row(option), pytest.raises(TypeError, match=f"'{option}'.*{advice}"):
            handler("unknown.options", **{option: 1})


def test_all_unknown_options_are_reported_before_a_missing_topic():
    with pytest.raises(TypeError, match=r"(?s)'max_attempts'.*'timeout'"):
        handler(max_retries=3, time_limit=60)
    with pytest.raises(TypeError, match="topic"):
        handler(max_attempts=3)


async def test_publishing_names_the_equivalent_option(published_messages):
    declared = handler("unknown.options")(lambda _: None)

    with pytest.raises(TypeError, match="'delay'"):
        publish("unknown.options", 1, group="a", countdown=1)
    with pytest.raises(TypeError, match="'expires_in'"):
        await apublish("unknown.options", 1, group="a", expires=1)
    with pytest.raises(TypeError, match="'priority'"):
        declared.publish(1, group="a", at_front=True)
    with pytest.raises(TypeError, match="max_attempts"):
        await declared.apublish(1, group="a", retries=1)

    published_messages.assert_nothing_published()


def test_signatures_accept_only_known_options():
    for function in (handler, publish, apublish):
        with row(function), pytest.raises(TypeError, match="colour"):
            inspect.signature(function).bind_partial(colour=1)


def test_settings_name_the_equivalent_key(settings):
    settings.GROUPQUEUE = {"default": {"CONNECTION": "default", "MAX_RETRIES": 3}}

    with pytest.raises(ConfigurationError, match="'MAX_ATTEMPTS'"):
        conf.get_config()

"""Tests for how `run_until_empty` advances time on a real server."""

from __future__ import annotations

from typing import Any

import pytest
import redis

from groupqueue import get_queue, handler, publish, registry
from groupqueue.testing import run_until_empty


def test_rate_limit_that_expires_meanwhile_is_not_recreated(
    default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", {})
    handler("t")(lambda delivery: None)
    publish("t", 1, group="group", delay=3600)
    key = f"{get_queue().prefix}:tat:other"
    default_client.set(key, "1 1", ex=3600)
    scan_iter = redis.Redis.scan_iter

    def scan_and_expire(*args: Any, **kwargs: Any) -> list[bytes]:
        keys = list(scan_iter(*args, **kwargs))
        if key.encode() in keys:
            default_client.delete(key)
        return keys

    with monkeypatch.context() as patch:
        patch.setattr(redis.Redis, "scan_iter", scan_and_expire)
        assert run_until_empty(advance_parked=True).processed == 1

    assert not default_client.exists(key)

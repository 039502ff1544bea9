"""Tests for message ids and Redis key names."""

from __future__ import annotations

import threading
import uuid

import pytest

from groupqueue.core.identifiers import new_id
from groupqueue.core.keys import shard_prefix
from groupqueue.exceptions import ConfigurationError
from tests.table_rows import row


def test_ids_are_hex_uuid7():
    identifier = new_id()

    assert len(identifier) == 32
    assert uuid.UUID(identifier).version == 7
    assert uuid.UUID(identifier).hex == identifier


def test_ids_sort_chronologically():
    ids = [new_id() for _ in range(5000)]

    assert ids == sorted(ids)
    assert len(set(ids)) == len(ids)


def test_ids_are_unique_across_threads():
    ids: list[str] = []
    threads = [
        threading.Thread(target=lambda: ids.extend([new_id() for _ in range(2000)]))
        for _ in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(set(ids)) == 16_000


def test_shard_prefix_has_a_hash_tag():
    assert shard_prefix("orders", 2) == "gq:{orders:2}"


def test_invalid_queue_name_is_rejected():
    for name in ["", "a b", "a{b", "a}b", "ü", "x" * 65, "a:b", "a\n"]:
        with row(name), pytest.raises(ConfigurationError, match="queue name"):
            shard_prefix(name)

    for name in ["default", "A-1_b.c", "x" * 64]:
        assert shard_prefix(name) == f"gq:{{{name}:0}}"

"""Put a proxy that can stop responding in front of a database."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.db import connection, connections

from groupqueue.outbox import sql as statements
from support.proxy import Proxy
from tests.worker.databases import Database


@pytest.fixture
def proxy(database: Database) -> Iterator[Proxy]:
    """A proxy between Django and the database."""
    connection.close()
    with Proxy(int(connection.settings_dict["PORT"]), raw=True) as proxy:
        connection.settings_dict["PORT"] = proxy.port
        yield proxy
        connection.close()


def select_value(sql: str) -> Any:
    return statements.select("default", sql, [])[0][0]


def in_thread(function: Callable[[], Any]) -> Any:
    def run() -> Any:
        with contextlib.closing(connections["default"]):
            return function()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run).result()

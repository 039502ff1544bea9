"""Remove repeated work from the libraries that the suite uses, without changing their results."""

from __future__ import annotations

import functools
import gc
import importlib.metadata
from typing import Any

from django.core.management.commands import flush
from fakeredis.commands_mixins.scripting_mixin import LUA_MODULE

# Filled by `post_migrate` receivers. Tests must not change these tables.
STATIC_TABLES = ("auth_permission", "django_content_type")


def install() -> None:
    """Apply the changes to this process."""
    gc.set_threshold(20_000)
    # redis-py looks up its own version for each client and connection, which takes milliseconds.
    importlib.metadata.version = functools.cache(importlib.metadata.version)
    LUA_MODULE.LuaRuntime = _CachingLuaRuntime
    flush.sql_flush = _flush_changing_tables
    flush.emit_post_migrate_signal = lambda *_, **__: None


class _CachingLuaRuntime(LUA_MODULE.LuaRuntime):
    """fakeredis compiles the script and runs a full garbage collection for each EVALSHA."""

    @functools.cached_property
    def _compile_once(self) -> Any:
        return functools.cache(self.compile)

    def execute(self, source: str | bytes, *arguments: Any) -> Any:
        return None if source == "collectgarbage()" else self._compile_once(source)(*arguments)


def _flush_changing_tables(style: Any, connection: Any, **options: Any) -> list[str]:
    tables = connection.introspection.django_table_names(only_existing=True, include_views=False)
    changing = [table for table in tables if table not in STATIC_TABLES]
    return connection.ops.sql_flush(style, changing, **options)

"""Temporary SQLite, PostgreSQL, MariaDB and MySQL databases for tests."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sqlite3
import uuid
from abc import ABC, abstractmethod
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.db import connections

from support.databases import (
    find_mysql,
    find_program,
    start_mysql,
    start_pgbouncer,
    start_postgresql,
)

TABLE = "CREATE TABLE notes (n INTEGER)"
URL = os.environ.get("GROUPQUEUE_TEST_POSTGRESQL")
"""A PostgreSQL server to use instead of starting one. Its user must be able to create schemas."""
MYSQL_LOGIN = {"HOST": "127.0.0.1", "USER": "root"}
DRIVER_SETUP = {
    "psycopg2": "import sys; sys.modules['psycopg'] = None",  # Django prefers psycopg 3.
    "pymysql": "import pymysql; pymysql.install_as_MySQLdb()",
}
"""Code for a project's settings that selects a driver."""
WRITE_STATEMENT = re.compile(r"\s*(ALTER|CREATE|DELETE|DROP|INSERT|RENAME|UPDATE)\b", re.IGNORECASE)


class Database(ABC):
    """A database with a `notes` table."""

    @abstractmethod
    def settings(self, **overrides: Any) -> dict[str, Any]:
        """Return an entry for the DATABASES setting."""

    @abstractmethod
    def count_notes(self) -> int:
        """Return how many rows were committed."""

    @abstractmethod
    def drop(self) -> None:
        """Delete the database."""


class SQLite(Database):
    """A temporary SQLite file."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "notes.sqlite3"
        with contextlib.closing(sqlite3.connect(self._path)) as connection:
            connection.execute(TABLE)

    def settings(self, **overrides: Any) -> dict[str, Any]:
        engine = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(self._path)}
        options = {
            "timeout": 5,
            "transaction_mode": "IMMEDIATE",
            "init_command": "PRAGMA synchronous = OFF",
        }
        return engine | {"OPTIONS": options} | overrides

    def count_notes(self) -> int:
        with contextlib.closing(sqlite3.connect(self._path)) as connection:
            return int(connection.execute("SELECT COUNT(*) FROM notes").fetchone()[0])

    def drop(self) -> None:
        self._path.unlink()


class PostgreSQL(Database):
    """A private schema on the suite's server."""

    def __init__(self) -> None:
        import psycopg

        self._schema = f"groupqueue_{uuid.uuid4().hex[:12]}"
        self._connection: Any = psycopg.connect(_postgresql_url(), autocommit=True)
        self._connection.execute(f"CREATE SCHEMA {self._schema}")
        self._connection.execute(f"SET search_path = {self._schema}")
        self._connection.execute(TABLE)

    def settings(self, **overrides: Any) -> dict[str, Any]:
        from psycopg.conninfo import conninfo_to_dict

        params = {name: str(value) for name, value in conninfo_to_dict(_postgresql_url()).items()}
        return {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": params.pop("host", ""),
            "PORT": params.pop("port", ""),
            "USER": params.pop("user", ""),
            "PASSWORD": params.pop("password", ""),
            "NAME": params.pop("dbname", ""),
            "OPTIONS": {**params, "options": f"-c search_path={self._schema}"},
            **overrides,
        }

    def count_notes(self) -> int:
        return int(self._connection.execute("SELECT COUNT(*) FROM notes").fetchone()[0])

    def count_sessions(self, sessions: list[int]) -> int:
        """Return how many of these sessions are open."""
        query = "SELECT COUNT(*) FROM pg_stat_activity WHERE pid = ANY(%s)"
        return int(self._connection.execute(query, [sessions]).fetchone()[0])

    def terminate_session(self, session: int) -> None:
        """Terminate a session, as a server restart or a firewall would."""
        result = self._connection.execute("SELECT pg_terminate_backend(%s, 5000)", [session])
        assert result.fetchone()[0]

    def drop(self) -> None:
        self._connection.execute(f"DROP SCHEMA {self._schema} CASCADE")
        self._connection.close()


class PgBouncer(PostgreSQL):
    """A private schema behind PgBouncer in transaction mode."""

    def settings(self, **overrides: Any) -> dict[str, Any]:
        direct = super().settings(**overrides)
        params = [key for key in ("HOST", "PORT", "USER", "PASSWORD") if direct[key]]
        target = " ".join(f"{key.lower()}={direct[key]}" for key in params)
        port = start_pgbouncer(f"{target} connect_query='SET search_path = {self._schema}'")
        return direct | {"HOST": "127.0.0.1", "PORT": port, "OPTIONS": {}}


class MySQLCompatible(Database):
    """A private database for Django's MySQL backend, with repeatable read isolation."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._name = f"groupqueue_{uuid.uuid4().hex[:12]}"
        self._connection: Any = _connect_mysql(port)
        self._execute(f"CREATE DATABASE {self._name}")
        self._execute(f"USE {self._name}")
        self._execute(TABLE)

    def _execute(self, statement: str) -> Any:
        with self._connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()

    def settings(self, **overrides: Any) -> dict[str, Any]:
        engine = {"ENGINE": "django.db.backends.mysql", "NAME": self._name, "PORT": self._port}
        options = {"isolation_level": "repeatable read"}
        return engine | MYSQL_LOGIN | {"OPTIONS": options} | overrides

    def count_notes(self) -> int:
        return int(self._execute("SELECT COUNT(*) FROM notes")[0])

    def drop(self) -> None:
        self._execute(f"DROP DATABASE {self._name}")
        self._connection.close()


class MariaDB(MySQLCompatible):
    """A private database on the suite's MariaDB server."""

    def __init__(self) -> None:
        super().__init__(_mariadb_port())


class MySQL(MySQLCompatible):
    """A private database on the suite's MySQL server."""

    def __init__(self) -> None:
        super().__init__(_mysql_port())
        version = self._execute("SELECT VERSION()")[0]
        assert "MariaDB" not in version, f"GROUPQUEUE_TEST_MYSQLD must be MySQL, got {version}"


@functools.cache
def _postgresql_url() -> str:
    return URL or start_postgresql()


@functools.cache
def _mariadb_port() -> int:
    return start_mysql(str(find_program("mariadbd")))


@functools.cache
def _mysql_port() -> int:
    return start_mysql(str(find_mysql()))


def _connect_mysql(port: int) -> Any:
    import pymysql

    pymysql.install_as_MySQLdb()  # for Django
    host, user = MYSQL_LOGIN["HOST"], MYSQL_LOGIN["USER"]
    return pymysql.connect(host=host, port=port, user=user, autocommit=True, connect_timeout=60)


@contextlib.contextmanager
def as_default(database: Database) -> Iterator[None]:
    """Point Django's default connection at this database in all threads."""
    original = connections.settings["default"]
    connections["default"].close()
    del connections["default"]
    params = connections.configure_settings({"default": database.settings()})
    connections.settings["default"] = params["default"]
    try:
        yield
    finally:
        connections["default"].close()
        del connections["default"]
        connections.settings["default"] = original


_migration_statements: dict[str, list[tuple[str, Any]]] = {}


def migrate_outbox(using: str = "default") -> None:
    """Create the outbox tables in an empty database.

    The migrations run once for each type of database. Later calls repeat their SQL, which is much
    faster.
    """
    connection = connections[using]
    connection.ensure_connection()  # Connecting may install other wrappers.
    kind = connection.display_name  # MariaDB and MySQL have the same `vendor` but different SQL.
    if kind in _migration_statements:
        with connection.cursor() as cursor:
            for sql, params in _migration_statements[kind]:
                cursor.execute(sql, params)
        return
    statements = []

    def record(execute: Any, sql: str, params: Any, *arguments: Any) -> Any:
        result = execute(sql, params, *arguments)
        if WRITE_STATEMENT.match(sql):
            # CONCURRENTLY fails inside a transaction, and waits for snapshots in other schemas.
            statements.append((re.sub(r"(?i)(?<=INDEX)\s+CONCURRENTLY\b", "", sql), params))
        return result

    with connection.execute_wrapper(record):
        call_command("migrate", "groupqueue_outbox", database=using, verbosity=0)
    _migration_statements[kind] = statements


requires_postgresql = pytest.mark.skipif(
    not (URL or find_program("initdb")),
    reason="PostgreSQL is not installed and GROUPQUEUE_TEST_POSTGRESQL is not set",
)
requires_mariadb = pytest.mark.skipif(
    not (find_spec("pymysql") and find_program("mariadbd")),
    reason="MariaDB or PyMySQL is not installed",
)
requires_mysql = pytest.mark.skipif(
    not (find_spec("pymysql") and find_mysql()),
    reason="MySQL or PyMySQL is not installed; see scripts/mysql",
)
requires_pgbouncer = pytest.mark.skipif(not find_program("pgbouncer"), reason="No PgBouncer")

SERVERS = [
    pytest.param(PostgreSQL, marks=requires_postgresql),
    pytest.param(MariaDB, marks=[requires_mariadb, pytest.mark.long]),
    pytest.param(MySQL, marks=[requires_mysql, pytest.mark.long]),
]
"""Parameters for a fixture that creates a `Database`."""
PGBOUNCER = pytest.param(
    PgBouncer, marks=[requires_postgresql, requires_pgbouncer, pytest.mark.long]
)
DATABASE_PARAMS = ("sqlite", pytest.param("postgresql", marks=requires_postgresql))
"""Parameters that run a test on SQLite and PostgreSQL."""

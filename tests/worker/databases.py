"""Which databases can handlers, and the code that publishes, use on this machine?"""

from __future__ import annotations

import contextlib
import functools
import os
import sqlite3
import uuid
from abc import ABC, abstractmethod
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from django.db import connections

from tests.database_servers import find_program, start_mysql, start_pgbouncer, start_postgresql

TABLE = "CREATE TABLE notes (n INTEGER)"
URL = os.environ.get("GROUPQUEUE_TEST_POSTGRESQL")
"""A PostgreSQL server to use instead of starting one. Its user must be able to create schemas."""
MARIADB = {"HOST": "127.0.0.1", "USER": "root"}
MYSQLD = os.environ.get("GROUPQUEUE_TEST_MYSQLD")
"""A MySQL or MariaDB binary to start instead of the installed mariadbd."""


class Database(ABC):
    """A database with the table `notes` in it."""

    @abstractmethod
    def settings(self, **more: Any) -> dict[str, Any]:
        """Return what Django's setting DATABASES says of it."""

    @abstractmethod
    def count_notes(self) -> int:
        """Return how many rows were committed."""

    @abstractmethod
    def drop(self) -> None:
        """Leave nothing of it behind."""


class SQLite(Database):
    """A file of the test's own."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "notes.sqlite3"
        with contextlib.closing(sqlite3.connect(self._path)) as connection:
            connection.execute(TABLE)

    def settings(self, **more: Any) -> dict[str, Any]:
        engine = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(self._path)}
        return engine | {"OPTIONS": {"timeout": 5}} | more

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

    def settings(self, **more: Any) -> dict[str, Any]:
        from psycopg.conninfo import conninfo_to_dict

        given = {name: str(value) for name, value in conninfo_to_dict(_postgresql_url()).items()}
        return {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": given.pop("host", ""),
            "PORT": given.pop("port", ""),
            "USER": given.pop("user", ""),
            "PASSWORD": given.pop("password", ""),
            "NAME": given.pop("dbname", ""),
            "OPTIONS": {**given, "options": f"-c search_path={self._schema}"},
            **more,
        }

    def count_notes(self) -> int:
        return int(self._connection.execute("SELECT COUNT(*) FROM notes").fetchone()[0])

    def cut(self, session: int) -> None:
        """End a session, as a restart of the server or a firewall would."""
        ended = self._connection.execute("SELECT pg_terminate_backend(%s, 5000)", [session])
        assert ended.fetchone()[0]

    def drop(self) -> None:
        self._connection.execute(f"DROP SCHEMA {self._schema} CASCADE")
        self._connection.close()


class PgBouncer(PostgreSQL):
    """The same behind a pool in transaction mode."""

    def settings(self, **more: Any) -> dict[str, Any]:
        direct = super().settings(**more)
        given = [key for key in ("HOST", "PORT", "USER", "PASSWORD") if direct[key]]
        target = " ".join(f"{key.lower()}={direct[key]}" for key in given)
        port = start_pgbouncer(f"{target} connect_query='SET search_path = {self._schema}'")
        return direct | {"HOST": "127.0.0.1", "PORT": port, "OPTIONS": {}}


class MariaDB(Database):
    """A private database on the suite's server, with repeatable read isolation."""

    def __init__(self) -> None:
        self._name = f"groupqueue_{uuid.uuid4().hex[:12]}"
        self._connection: Any = _mariadb(_mariadb_port())
        self._do(f"CREATE DATABASE {self._name}")
        self._do(f"USE {self._name}")
        self._do(TABLE)

    def _do(self, statement: str) -> Any:
        with self._connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()

    def settings(self, **more: Any) -> dict[str, Any]:
        engine = {"ENGINE": "django.db.backends.mysql", "NAME": self._name, "PORT": _mariadb_port()}
        return engine | MARIADB | {"OPTIONS": {"isolation_level": "repeatable read"}} | more

    def count_notes(self) -> int:
        return int(self._do("SELECT COUNT(*) FROM notes")[0])

    def drop(self) -> None:
        self._do(f"DROP DATABASE {self._name}")
        self._connection.close()


@functools.cache
def _postgresql_url() -> str:
    return URL or start_postgresql()


@functools.cache
def _mariadb_port() -> int:
    return start_mysql(MYSQLD or str(find_program("mariadbd")))


def _mariadb(port: int) -> Any:
    import pymysql

    pymysql.install_as_MySQLdb()  # for Django
    return pymysql.connect(
        host=MARIADB["HOST"], port=port, user=MARIADB["USER"], autocommit=True, connect_timeout=60
    )


@contextlib.contextmanager
def as_default(database: Database) -> Iterator[None]:
    """Have Django's connection "default" lead to this database, in all threads."""
    kept = connections.settings["default"]
    connections["default"].close()
    del connections["default"]
    given = connections.configure_settings({"default": database.settings()})
    connections.settings["default"] = given["default"]
    try:
        yield
    finally:
        connections["default"].close()
        del connections["default"]
        connections.settings["default"] = kept


requires_postgresql = pytest.mark.skipif(
    not (URL or find_program("initdb")),
    reason="PostgreSQL is not installed and GROUPQUEUE_TEST_POSTGRESQL is not set",
)
requires_mariadb = pytest.mark.skipif(
    not (find_spec("pymysql") and (MYSQLD or find_program("mariadbd"))),
    reason="MariaDB or PyMySQL is not installed",
)
DATABASE_PARAMS = ("sqlite", pytest.param("postgresql", marks=requires_postgresql))
"""The parameters of a test for each kind of database."""

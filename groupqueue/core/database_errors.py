"""Classify database errors by their SQLSTATE or error number.

The exception's class is not enough, because the drivers disagree about it, and all of them raise
OperationalError for some errors that no retry can fix.
"""

from __future__ import annotations

import contextlib
import enum
from typing import Any

from groupqueue.core.exception_chains import get_cause, get_message


class ErrorKind(enum.Enum):
    """What a database error means for a retry."""

    DISCONNECTED = enum.auto()
    READ_ONLY = enum.auto()
    LOCK_TIMEOUT = enum.auto()
    MISSING_SCHEMA = enum.auto()
    """A table or column doesn't exist. A migration may create it."""
    MISSING_VALUE = enum.auto()
    """A NOT NULL constraint is violated. The column may belong to another release."""
    PERMANENT = enum.auto()


SCHEMA_ERRORS = (ErrorKind.MISSING_SCHEMA, ErrorKind.MISSING_VALUE)
"""The errors that occur while the code and the database belong to different releases."""

# A key of two characters stands for a whole class of errors.
_POSTGRESQL = {
    "08": ErrorKind.DISCONNECTED,
    "23502": ErrorKind.MISSING_VALUE,
    "25006": ErrorKind.READ_ONLY,
    "25P03": ErrorKind.DISCONNECTED,  # idle_in_transaction_session_timeout
    "25P04": ErrorKind.DISCONNECTED,  # transaction_timeout
    "26": ErrorKind.DISCONNECTED,  # A pooler has replaced the session that prepared a statement.
    "42703": ErrorKind.MISSING_SCHEMA,
    # PostgreSQL reads a missing column as a function call if it has a name such as count or rank.
    "42803": ErrorKind.MISSING_SCHEMA,
    "42809": ErrorKind.MISSING_SCHEMA,
    "42P01": ErrorKind.MISSING_SCHEMA,
    "55P03": ErrorKind.LOCK_TIMEOUT,
    **dict.fromkeys(
        (
            *("0A", "20", "21", "42"),  # invalid or unsupported statement
            *("22", "23", "44"),  # invalid data or violated constraint
            *("24", "25", "2B", "2D", "34", "3B", "3F"),  # invalid state or name
            *("27", "2F", "38", "39", "P0"),  # raised by a trigger or function
            "54",  # exceeded limit, such as the size of an index row
        ),
        ErrorKind.PERMANENT,
    ),
}
_POSTGRESQL_IN_FAILED_TRANSACTION = "25P02"
_POSTGRESQL_SERIALIZATION_FAILURE = "40001"
_MYSQL = {
    **dict.fromkeys((1036, 1792, 1836, 1874), ErrorKind.READ_ONLY),
    **dict.fromkeys((1054, 1146), ErrorKind.MISSING_SCHEMA),
    **dict.fromkeys((1048, 1364), ErrorKind.MISSING_VALUE),
    **dict.fromkeys((1205, 3572), ErrorKind.LOCK_TIMEOUT),
    **dict.fromkeys(
        (
            # Invalid statement. 1305 is omitted, because a deadlock causes it for savepoints.
            *(1050, 1051, 1052, 1055, 1060, 1064, 1093, 1109, 1111, 1136, 1139, 1140, 1191),
            *(1222, 1235, 1241, 1242, 1267, 1270, 1271, 1318, 1582, 3143),
            *(1142, 1143, 1370),  # missing privilege
            *(1264, 1265, 1292, 1300, 1365, 1366, 1367, 1411, 1416, 1690, 3140, 3141),  # bad data
            *(1062, 1451, 1452, 1526, 3819, 4025),  # violated constraint
            *(1442, 1643, 1644),  # raised by a trigger or function
            *(1071, 1116, 1117, 1118, 1153, 1406, 1709, 2020),  # exceeded limit
        ),
        ErrorKind.PERMANENT,
    ),
}
_MYSQL_OPTION_PREVENTS_STATEMENT = 1290  # also raised for options such as --secure-file-priv
_SQLITE_ERROR, _SQLITE_CONSTRAINT_NOTNULL = 1, 1299
_SQLITE_MISSING_SCHEMA = ("no such table", "no such column", "has no column named")


def classify(error: BaseException) -> ErrorKind | None:
    """Return the kind of a Django or driver error, or None if it isn't a known database error."""
    # Django's exceptions have only the message. The driver's exception is their cause.
    for source in (error, get_cause(error)):
        if not any(base.__name__ == "DatabaseError" for base in type(source).__mro__):
            break
        with contextlib.suppress(Exception):  # A subclass may override any attribute.
            if kind := _classify_code(source):
                return kind
    return None


def describe(error: BaseException) -> str:
    """Return an error's message on one line, without the statement that PostgreSQL quotes."""
    message = get_message(error).partition("\nLINE ")[0]
    return " ".join(line.strip() for line in message.splitlines())


def is_in_failed_transaction(error: BaseException) -> bool:
    """Return whether Django's error says that PostgreSQL had already aborted the transaction."""
    return _get_sqlstate(get_cause(error)) == _POSTGRESQL_IN_FAILED_TRANSACTION


def is_serialization_failure(error: BaseException) -> bool:
    """Return whether Django's error says that a transaction has conflicted with a concurrent one.

    PostgreSQL reports this above READ COMMITTED. A new transaction sees the other one's writes.
    """
    return _get_sqlstate(get_cause(error)) == _POSTGRESQL_SERIALIZATION_FAILURE


def _get_sqlstate(error: object) -> str | None:
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)


def _classify_code(error: Any) -> ErrorKind | None:
    # Check the number first, because PyMySQL also provides MySQL's much less precise SQLSTATE.
    if error.args and isinstance(number := error.args[0], int):
        if number == _MYSQL_OPTION_PREVENTS_STATEMENT:
            is_read_only = "read-only" in get_message(error).replace("_", "-")
            return ErrorKind.READ_ONLY if is_read_only else None
        return _MYSQL.get(number)
    if sqlstate := _get_sqlstate(error):
        return _POSTGRESQL.get(sqlstate) or _POSTGRESQL.get(sqlstate[:2])
    if (code := getattr(error, "sqlite_errorcode", None)) != _SQLITE_ERROR:
        return ErrorKind.MISSING_VALUE if code == _SQLITE_CONSTRAINT_NOTNULL else None
    # SQLite has one code for all invalid statements.
    message = get_message(error)
    if any(text in message for text in _SQLITE_MISSING_SCHEMA):
        return ErrorKind.MISSING_SCHEMA
    # These follow an automatic rollback, for example when the disk is full.
    is_rolled_back = "no such savepoint" in message or "no transaction is active" in message
    return None if is_rolled_back else ErrorKind.PERMANENT

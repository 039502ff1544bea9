"""Find what keeps a database from removing dead rows. Doesn't need the outbox app."""

from __future__ import annotations

from typing import Any, NamedTuple

from django.db import Error, connections, transaction

from groupqueue.database.connection_recovery import discard_if_broken
from groupqueue.database.query_timeouts import query_timeout

MAX_AGE_SECONDS = 300
MAX_BACKUP_SECONDS = 6 * 3600
MAX_AGE_TRANSACTIONS = 50_000

# Each query returns a description, an age in transactions, whether the snapshots of other sessions
# inherit that age, and an age in seconds. The times of other roles' sessions are hidden.
_QUERIES = {
    "postgresql": (
        """SELECT CASE WHEN pid IN (SELECT pid FROM pg_stat_replication)
            THEN 'a standby with hot_standby_feedback' ELSE 'an open transaction' END
            || ' (pid ' || pid || ')', greatest(age(backend_xid), age(backend_xmin)),
            coalesce(age(backend_xid) >= coalesce(age(backend_xmin), 0), false),
            extract(epoch FROM clock_timestamp() - xact_start)
        FROM pg_stat_activity
        WHERE pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
            AND (backend_xid IS NOT NULL
            OR backend_xmin IS NOT NULL AND (datname = current_database() OR datid IS NULL))""",
        """SELECT 'prepared transaction ' || to_json(gid), age(transaction), true,
            extract(epoch FROM clock_timestamp() - prepared) FROM pg_prepared_xacts""",
        """SELECT 'replication slot ' || to_json(slot_name), age(xmin), false, NULL
        FROM pg_replication_slots WHERE xmin IS NOT NULL""",
    ),
    "mysql": (
        """SELECT CONCAT('an open transaction (connection ', trx_mysql_thread_id, ')'), 0, false,
            TIMESTAMPDIFF(SECOND, trx_started, CONVERT_TZ(NOW(), @@time_zone, 'SYSTEM'))
        FROM information_schema.innodb_trx WHERE trx_mysql_thread_id <> CONNECTION_ID()""",
    ),
}


class _Snapshot(NamedTuple):
    """The fields are ordered so that the greatest snapshot is the one to report."""

    age_transactions: int
    is_cause: bool
    """Whether other sessions inherit their age from this one, which is therefore the cause."""
    age_seconds: int
    holder: str


def find_old_snapshot(using: str, *, allow_backup: bool = False) -> str:
    """Describe the oldest snapshot in one line if it is too old. Otherwise return an empty string.

    Whatever the database doesn't let this user see is ignored, and so are database errors.
    With `allow_backup`, a snapshot with few transactions behind it may be as old as a long backup.
    """
    max_seconds = MAX_BACKUP_SECONDS if allow_backup else MAX_AGE_SECONDS
    too_old = []
    for query in _QUERIES.get(connections[using].vendor, ()):
        for holder, transactions, is_cause, seconds_if_known in _try_select(using, query):
            seconds = seconds_if_known or 0
            if transactions > MAX_AGE_TRANSACTIONS or seconds > max_seconds:
                too_old.append(_Snapshot(transactions, is_cause, int(seconds), holder))
    if not too_old:
        return ""
    oldest = max(too_old)
    ages = []
    if oldest.age_seconds:
        ages.append(f"{oldest.age_seconds:,} seconds")
    if oldest.age_transactions:
        ages.append(f"{oldest.age_transactions:,} transactions")
    return f"{oldest.holder} has kept dead rows from being removed for {' and '.join(ages)}"


def _try_select(using: str, sql: str) -> list[Any]:
    connection = connections[using]
    try:
        with query_timeout(connection), transaction.atomic(using), connection.cursor() as cursor:
            cursor.execute(sql)
            return list(cursor.fetchall())
    except Error as error:
        discard_if_broken(using, error)
        return []

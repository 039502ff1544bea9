"""Measure PostgreSQL's write-ahead log, and attribute it to relations and statements."""

from __future__ import annotations

import re
from collections import Counter
from typing import Any

import psycopg

Connection = psycopg.Connection[Any]

_RECORDS = r"""
SELECT coalesce(pg_filenode_relation(0, filenode::oid)::text, '(none)'),
       resource_manager || ' ' || record_type, sum(record_length - fpi_length), sum(fpi_length)
FROM pg_get_wal_records_info(%s::pg_lsn, %s::pg_lsn),
     substring(block_ref FROM 'rel \d+/\d+/(\d+)') AS filenode
GROUP BY 1, 2
"""
_WRITE = re.compile(r"(?:INSERT INTO|(?<!FOR )UPDATE|DELETE FROM) \S+(?: SET \S+)?")


def get_position(connection: Connection) -> int:
    """Return the number of bytes that have been added to the log."""
    [(position,)] = connection.execute("SELECT pg_current_wal_insert_lsn() - '0/0'")
    return int(position)


def start_breakdown(connection: Connection) -> None:
    """Install the extensions that the other functions need, and reset the statements' counters."""
    connection.execute("CREATE EXTENSION pg_walinspect; CREATE EXTENSION pg_stat_statements")
    connection.execute("SELECT pg_stat_statements_reset()")


def count_by_record(connection: Connection, start: int, end: int) -> Counter[tuple[str, str]]:
    """Return the bytes between two positions by relation and type of record."""
    connection.execute("SELECT pg_switch_wal()")  # Only flushed records can be read.
    bounds = [f"{position >> 32:X}/{position & 0xFFFFFFFF:X}" for position in (start, end)]
    sizes = Counter[tuple[str, str]]()
    for relation, kind, size, image_size in connection.execute(_RECORDS, bounds):
        sizes["(catalog)" if relation.startswith("pg_") else relation, kind] += size
        sizes["(none)", "Full-page images"] += image_size
    sizes["(none)", "Alignment and page headers"] = end - start - sizes.total()
    return +sizes


def count_by_statement(connection: Connection) -> Counter[str]:
    """Return the bytes that statements have written. Commit records belong to no statement."""
    sizes = Counter[str]()
    for query, size in connection.execute("SELECT query, wal_bytes FROM pg_stat_statements"):
        text = " ".join(query.replace('"', "").split())
        sizes[", ".join(_WRITE.findall(text)) or text[:70]] += int(size)
    return +sizes

"""Test that operators see a database's error on one line, without groupqueue's SQL."""

import pytest
from django.db import OperationalError, ProgrammingError, connection

from groupqueue.outbox.row_inspector import OutboxUnavailable, translate_errors

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(
    ("error", "ending"),
    [
        (ProgrammingError('no relation "a"\nLINE 1: SELECT * FROM a\n    ^'), 'no relation "a"'),
        (OperationalError("refused\n\tIs the server running?\n"), "refused Is the server running?"),
    ],
)
def test_postgresql_error_is_one_line(error: Exception, ending: str) -> None:
    with pytest.raises(OutboxUnavailable) as raised, translate_errors("default"):
        raise error

    assert str(raised.value).endswith(ending)


def test_missing_table_comes_with_advice() -> None:
    with (
        pytest.raises(OutboxUnavailable, match=r"manage\.py migrate"),
        translate_errors("default"),
        connection.cursor() as cursor,
    ):
        cursor.execute("SELECT * FROM missing_table")

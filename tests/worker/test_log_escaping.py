"""Tests for escaping exception text in logs."""

from __future__ import annotations

import logging

import pytest

from groupqueue.worker import log_escaping

TEXT = "Jörg\x1b[2J\r\nFORGED\u2028"


@pytest.mark.parametrize("name", ["groupqueue.worker", "django.tasks"])
def test_exception_text_cannot_forge_log_line(name, caplog):
    log_escaping.install()
    group = ExceptionGroup(TEXT, [OSError(TEXT), SyntaxError(TEXT, ("f", 1, 1, TEXT))])
    error = ValueError(TEXT)
    error.add_note(TEXT)
    try:
        raise error from group
    except ValueError:
        logging.getLogger(name).exception("Failed: %s", TEXT)

    [record] = caplog.records
    lines = logging.Formatter().format(record).split("\n")
    assert all(line.isprintable() and not line.startswith("FORGED") for line in lines)
    assert r"ValueError: Jörg\x1b[2J\r\nFORGED\u2028" in lines
    assert "    raise error from group" in lines
    assert record.exc_info[1] is error

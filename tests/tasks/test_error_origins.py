"""Tests that an error's origin comes from its traceback, and never from its message."""

from __future__ import annotations

from typing import Any

import pytest

from groupqueue import get_queue
from groupqueue.core.text_formatting import format_stored_traceback
from groupqueue.testing import run_until_empty
from tests.admin.conftest import admin_url, get_page
from tests.configuration import configure_queues
from tests.tasks.conftest import Define
from tests.tasks.page_helpers import sign_in

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.usefixtures("default_client"),
]


@pytest.mark.parametrize("form", ["message", "note", "member", "syntax"])
def test_frames_in_a_message_are_not_the_origin(define: Define, settings: Any, form: str) -> None:
    configure_queues(settings, SHOW_ERRORS=False)
    jobs = define("""
        def build_error(form, path):
            output = f'It failed:\\n  File "{path}", line 3, in main\\nOSError'
            noted = ValueError()
            noted.add_note(output)
            return {
                "message": RuntimeError(output),
                "note": noted,
                "member": ExceptionGroup("all", [RuntimeError(output.replace("  ", " "))]),
                "syntax": SyntaxError("bad tag", (path, 3, 1, "<a")),
            }[form]

        @task(max_attempts=1, on_exhausted="dead_letter")
        def convert(form, path): raise build_error(form, path)

        @task(group="{form}", max_attempts=1)
        def upload(form, path): raise build_error(form, path)
    """)
    for path in ("secret-1", "secret-2"):
        jobs.convert.enqueue(form, path)
    jobs.upload.enqueue(form, "secret-3")
    run_until_empty(raise_errors=False)

    page = get_page(sign_in("view_groupqueue"), admin_url("errors"))

    assert "secret" not in page.html
    [row] = page.tables["failures"]
    assert row["Dead letters"].text == "2"
    assert "secret-2" in get_queue().dead_letters().letters[0].traceback


def test_frames_are_quoted_if_the_exception_cannot_be_formatted() -> None:
    broken = type("Broken", (Exception,), {"__suppress_context__": property(lambda _: 1 / 0)})

    text = format_stored_traceback(broken('output:\n  File "secret", line 3'), limit=-5)

    assert text.endswith('Broken: output:\n  > File "secret", line 3\n')

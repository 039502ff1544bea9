"""Check the task that opens each how-to guide. Each guide's `shop` app is named after its page."""

from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
from delays.tasks import (
    cancel_reminder,
    charge_at,
    postpone_reminder,
    remind_soon,
    schedule_reminder,
)
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone
from outbox.tasks import sign_up
from retries.tasks import import_upload, send_invoice, send_newsletter, send_welcome

from groupqueue import get_queue
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.testing import run_until_empty
from tests.docs.examples.replicas import forbid_replica_reads

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.parametrize(
    ("task", "error", "attempts"),
    [
        (send_welcome, ValueError, 10),
        (send_invoice, ValueError, 1),
        (send_invoice, PermissionError, 20),
    ],
)
def test_failing_task_is_attempted_up_to_its_limit(task, error, attempts):
    task.enqueue("ada@example.com")

    with mock.patch("retries.tasks.send_mail", side_effect=error) as send_mail:
        run_until_empty(advance_parked=True, raise_errors=False)

    assert send_mail.call_count == attempts
    assert get_queue().dead_letters().total == 1


def test_task_for_a_deleted_row_succeeds():
    send_newsletter.enqueue(404)

    assert run_until_empty().processed == 1


def test_user_is_read_from_the_primary(mailoutbox):
    send_newsletter.enqueue(User.objects.create_user("ada", "ada@example.com").pk)

    with forbid_replica_reads():
        run_until_empty()

    assert len(mailoutbox) == 1


@pytest.mark.parametrize(("content", "failures"), [(b"text", 0), (b"\xff", 3)])
def test_upload_is_only_deleted_after_the_last_failure(settings, tmp_path, content, failures):
    settings.MEDIA_ROOT = tmp_path
    upload = tmp_path / "upload"
    upload.write_bytes(content)
    result = import_upload.using(priority=10).enqueue(name="upload")

    run_until_empty(advance_parked=True, raise_errors=False)

    result.refresh()
    assert [error.exception_class for error in result.errors] == [UnicodeDecodeError] * failures
    assert upload.exists() == (failures == 0)


def test_task_is_saved_with_its_transaction(mailoutbox):
    with transaction.atomic():
        sign_up("eve", "eve@example.com")
        assert OutgoingMessage.objects.count() == 1
        transaction.set_rollback(True)
    sign_up("ada", "ada@example.com")

    run_until_empty()

    assert [mail.to for mail in mailoutbox] == [["ada@example.com"]]


def test_task_is_delayed_by_ten_minutes():
    earliest = timezone.now() + timedelta(minutes=10)

    result = remind_soon(SimpleNamespace(pk=7))

    assert earliest <= result.task.run_after <= timezone.now() + timedelta(minutes=10)
    assert run_until_empty().processed == 0
    assert run_until_empty(advance_parked=True).processed == 1


def test_delayed_task_waits_and_can_be_rescheduled_or_cancelled():
    booking = SimpleNamespace(pk=7, starts_at=timezone.now() + timedelta(days=1))
    rescheduled, cancelled = schedule_reminder(booking), schedule_reminder(booking)
    assert run_until_empty().processed == 0

    postpone_reminder(rescheduled.id)
    cancel_reminder(cancelled.id)

    assert get_queue().scheduled().messages[0].due_at < rescheduled.task.run_after
    assert run_until_empty(advance_parked=True).processed == 1


def test_snoozed_task_keeps_later_steps_waiting() -> None:
    due_at = timezone.now() + timedelta(days=1)
    charge_at.enqueue(17, due_at)
    charge_at.enqueue(17, timezone.now())
    assert run_until_empty().processed == 0

    with mock.patch("delays.tasks.timezone", now=lambda: due_at):
        assert run_until_empty(advance_parked=True).processed == 2


def test_scheduled_task_is_discovered():
    call_command("group_queues", "schedule", "--run", "periodic.tasks.release_reservations")

    assert run_until_empty().processed == 1

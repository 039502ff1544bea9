"""Check the guide's stored schedules and its test settings, without a worker."""

from datetime import datetime
from unittest import mock

import pytest
from django.core import mail
from django.forms import modelform_factory
from shop.models import Schedule
from shop.tasks import enqueue_due_tasks, send_receipt

from tests.docs.examples.replicas import forbid_replica_reads

pytestmark = pytest.mark.django_db(transaction=True)

FIELDS = {"task": "shop.tasks.send_receipt", "cron": "0 7 * * *", "kwargs": {"order_id": 1}}
Form = modelform_factory(Schedule, fields="__all__")


def at(time, day=27):
    """Set the time in UTC. London's clocks go back at 01:00 UTC on the 27th."""
    now = datetime.fromisoformat(f"2030-10-{day}T{time}Z")
    return mock.patch("django.utils.timezone.now", return_value=now)


def count_runs(time, day=27):
    mail.outbox.clear()
    with at(time, day), forbid_replica_reads():
        enqueue_due_tasks.call()
    return len(mail.outbox)


@pytest.fixture
def schedule(settings):
    settings.TIME_ZONE = "Europe/London"
    with at("00:00"):
        return Schedule.objects.create(**FIELDS)


def test_schedule_runs_on_time_and_catches_up_once(schedule):
    assert [count_runs(time) for time in ("06:59", "07:00", "07:00", "07:01")] == [0, 1, 0, 0]
    assert [count_runs(time, day=31) for time in ("09:00", "09:01")] == [1, 0]


def test_enabling_starts_no_run(schedule):
    Schedule.objects.update(enabled=False)
    assert count_runs("07:00") == 0

    Schedule.objects.update(enabled=True)

    assert (count_runs("07:01"), count_runs("07:00", day=28)) == (0, 1)


@pytest.mark.parametrize("cron", ["0 7 * * *", "0 8 * * *"])
def test_saving_an_open_form_starts_no_run(schedule, cron):
    shown = {field.name: field.value() for field in Form(instance=schedule)}
    assert count_runs("07:00") == 1

    with at("09:00"):
        Form(shown | {"cron": cron}, instance=schedule).save()

    assert (count_runs("09:01"), count_runs("08:00", day=28)) == (0, 1)


def test_repeated_hour_starts_one_run(schedule):
    Schedule.objects.update(cron="30 1 * * *")

    assert [count_runs(time) for time in ("00:30", "01:00", "01:29", "01:30")] == [1, 0, 0, 0]


@pytest.mark.parametrize(
    "change",
    [
        {"cron": "often"},
        {"cron": "61 * * * *"},
        {"cron": "0 0 30 2 *"},
        {"task": "shop.tasks.ship"},
        {"task": "shop.tasks.missing"},
    ],
)
def test_invalid_row_is_rejected_and_never_runs(schedule, caplog, change):
    assert Form(FIELDS | change).errors.keys() == change.keys()
    Schedule.objects.update(**change)
    with at("00:00"):
        Schedule.objects.create(**FIELDS)

    assert count_runs("07:00") == 1
    assert f"Schedule {schedule.pk} failed" in caplog.text


def test_arguments_can_be_left_empty(schedule):
    with at("00:00"):
        Form(FIELDS | {"kwargs": "", "enabled": True}, instance=schedule).save()

    with mock.patch("shop.tasks.send_receipt.enqueue") as enqueue:
        count_runs("07:00")

    enqueue.assert_called_once_with()


@pytest.mark.django_db
@pytest.mark.parametrize("execute", [False, True])
def test_task_waits_for_the_commit_hooks(django_capture_on_commit_callbacks, execute):
    with django_capture_on_commit_callbacks(execute=execute):
        send_receipt.enqueue(17)

    assert bool(mail.outbox) == execute

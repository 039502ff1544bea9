"""Use each recipe of the guide while a real worker is running."""

import json
import subprocess
import sys
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path

import django
import pytest

django.setup()

from django.conf import settings  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import transaction  # noqa: E402
from django.test import override_settings  # noqa: E402
from mysite.celery import forward_receipt  # noqa: E402
from shop import handlers, tasks  # noqa: E402
from shop.models import Schedule  # noqa: E402

from groupqueue import get_queue  # noqa: E402
from groupqueue.exceptions import ServerUnavailable  # noqa: E402
from groupqueue.tasks import cancel, compat  # noqa: E402
from support.servers import wait_until  # noqa: E402

LOG, FINISHED = Path("worker.log"), Path("finished.jsonl")
TIMEOUT_SECONDS = 120


@pytest.fixture(scope="module", autouse=True)
def worker():
    FINISHED.touch()
    command = [sys.executable, "-m", "django", "run_group_workers", "--processes", "2"]
    with (
        LOG.open("w") as log,
        subprocess.Popen([*command, "--shutdown-timeout", "1"], stdout=log, stderr=log) as process,
    ):
        yield
        process.terminate()
    sys.stdout.write(LOG.read_text())


def wait(condition):
    wait_until(condition, "the worker", seconds=TIMEOUT_SECONDS)


def finish(result):
    """Wait for a task to finish, skipping its retry delays."""

    def is_finished():
        get_queue(result.task.queue_name).retry(result.id)
        result.refresh()
        return result.is_finished

    wait(is_finished)
    return result


def get_calls(name):
    lines = FINISHED.read_text().split("\n")[:-1]
    return [(args, kwargs) for task, args, kwargs in map(json.loads, lines) if task == name]


def test_task_runs_on_its_queue():
    result = finish(tasks.send_receipt.enqueue(17))

    assert (result.status, result.task.queue_name) == ("SUCCESSFUL", "mail")


def test_datetime_argument_is_accepted():
    assert finish(tasks.send_receipt.enqueue(datetime.now(UTC))).status == "SUCCESSFUL"


@pytest.mark.parametrize(
    ("task", "order_id", "attempts"),
    [
        (tasks.charge, "offline", 6),
        (tasks.charge, "declined", 1),
        (tasks.check_payment, "unpaid", 4),
        (tasks.check_payment, "offline", 1),
        (tasks.collect, "offline", 1),
    ],
)
def test_only_declared_retries_happen(task, order_id, attempts):
    result = finish(task.enqueue(order_id))

    assert (result.status, result.attempts) == ("FAILED", attempts)


def test_receiver_can_read_the_exception():
    finish(tasks.charge.enqueue("declined"))

    wait(lambda: "charge failed with ValueError()" in LOG.read_text())


def test_result_is_found_without_its_task():
    result = finish(tasks.send_receipt.enqueue(17))

    assert compat.task_backends["default"].get_result(result.id).args == [17]
    with pytest.raises(compat.TaskResultDoesNotExist):
        compat.task_backends["default"].get_result("0" * 32)


def test_unavailable_server(tmp_path):
    queue = settings.GROUPQUEUE["default"] | {"CONNECTION": f"unix://{tmp_path}/missing"}
    expected = nullcontext() if queue["OUTBOX"] else pytest.raises(ServerUnavailable)

    with override_settings(GROUPQUEUE={"default": queue}), expected, transaction.atomic():
        saved = Schedule.objects.create(enabled=False)
        tasks.ship.enqueue("unavailable")

    assert Schedule.objects.filter(pk=saved.pk).exists()


def test_delayed_and_waiting_tasks_are_revoked():
    queue = get_queue("mail")
    queue.stop()
    later = datetime.now(UTC) + timedelta(minutes=10)
    delayed = tasks.send_receipt.using(run_after=later).enqueue(1)
    waiting, kept = tasks.send_receipt.enqueue(2), tasks.send_receipt.enqueue(3)
    assert queue.scheduled().total == 1

    assert cancel(delayed.id)
    assert cancel(waiting.id)
    queue.start()

    assert finish(kept).status == "SUCCESSFUL"
    assert queue.scheduled().total == 0
    assert finish(delayed).status == "FAILED"
    assert ([2], {}) not in get_calls("send_receipt")


@pytest.mark.parametrize(("order_id", "status"), [(17, "SUCCESSFUL"), ("declined", "FAILED")])
def test_chain_stops_at_a_failure(order_id, status):
    collected, shipped = map(finish, tasks.fulfil(order_id))

    assert (collected.status, shipped.status) == (status, status)
    assert shipped.attempts == (status == "SUCCESSFUL")


def test_schedules_in_database():
    wait(lambda: get_queue().snapshot().workers)
    kwargs = {"order_id": "due"}
    Schedule.objects.create(task="shop.tasks.send_receipt", cron="0 0 1 1 *", kwargs=kwargs)
    Schedule.objects.update(checked_at=datetime.now(UTC) - timedelta(days=1000))

    call_command("group_queues", "schedule", "--run", "shop.tasks.enqueue_due_tasks")

    wait(lambda: ([], kwargs) in get_calls("send_receipt"))


def test_celery_message_is_forwarded():
    forward_receipt("forwarded")

    wait(lambda: (["forwarded"], {}) in get_calls("send_receipt"))


def test_saved_id_finds_the_result():
    payment = tasks.start_payment(17)

    assert finish(tasks.charge.get_result(payment.result_id)).status == "SUCCESSFUL"


def test_timeout_is_final_and_stops_the_chain():
    with transaction.atomic():
        results = handlers.hang.enqueue(), tasks.ship.enqueue("hung")

    hung, shipped = map(finish, results)

    assert (hung.status, hung.attempts) == ("FAILED", 1)
    assert (shipped.status, shipped.attempts) == ("FAILED", 0)
    # The status is recorded before the message is settled.
    wait(lambda: "timeout" in [letter.reason for letter in get_queue().dead_letters().letters])

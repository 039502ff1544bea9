"""Follow the advice for migrating from RedisTransport and from django-rq."""

from __future__ import annotations

import json
from typing import Any

import pytest
import redis

from support.servers import Server
from tests.docs.celery_guide import FILES, GUIDE, write_guide
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks, coded, section

# The timeout allows for a heavily loaded machine.
pytestmark = pytest.mark.timeout(600)

PAYLOADS = ({"number": 17, "lines": [1, 2.5, None]}, "text", None)

RQ_ADVICE = section(GUIDE, "Differences from django-rq")
SETTINGS = "# mysite/settings.py, at the end\n"
BUILD_REPORT = """
from shop.tasks import build_report
print(build_report.enqueue(report_id=Report.objects.create().pk, seconds={seconds}).id)
"""
READ_REPORT = """
from shop.tasks import build_report
errors = build_report.get_result({id!r}).errors
print(Report.objects.get().status, *(error.exception_class.__name__ for error in errors[-1:]))
"""
TEST_JOBS = """# test_jobs.py
import pytest
from django.db import transaction
from groupqueue.testing import capture_published, run_until_empty
from shop.tasks import charge, send_receipt

pytestmark = pytest.mark.django_db(transaction=True)

def test_committed_calls_are_listed_and_never_run():
    with capture_published() as published:
        send_receipt.enqueue(17)
        charge.enqueue(17)
        with pytest.raises(ValueError), transaction.atomic():
            send_receipt.enqueue(18)
            raise ValueError
    assert {count} == 2
    assert {mail_count} == 1
    {assert_enqueued}
    with pytest.raises(AssertionError):
        {assert_empty}
    {clear}
    {assert_empty}
    assert run_until_empty().processed == 0

def test_results_show_failures():
    retried, failed = charge.enqueue("offline"), charge.enqueue("declined")
    run_until_empty(raise_errors=False)
    retried.refresh()
    failed.refresh()
    assert (retried.status, retried.errors[0].exception_class) == ("READY", ConnectionError)
    assert (failed.status, failed.errors[0].exception_class) == ("FAILED", ValueError)

def test_timeout_is_not_an_option_of_a_call():
    with pytest.raises(TypeError, match="timeout"):
        charge.using(timeout=5)
"""


@pytest.fixture
def adapter(default_client: redis.Redis, queue_prefix: str) -> Any:
    text = section(DOCS / "how-to/without-django.md", "Migrating from harel's RedisTransport")
    [example] = blocks(text, "python")
    return example.run()["OriginalTransport"](default_client, queue_prefix)


def test_adapter_delivers_json_in_order(adapter: Any):
    for payload in PAYLOADS:
        adapter.publish("order-17", payload, priority=2)

    for payload in PAYLOADS:
        lease = adapter.claim("worker-1", 30)
        assert (lease.group, lease.payload) == ("order-17", payload)
        assert adapter.claim("worker-2", 30) is None
        adapter.nack(lease)
        lease = adapter.claim("worker-2", 30)
        assert lease.payload == payload
        adapter.ack(lease)

    assert adapter.claim("worker-1", 30) is None


def test_adapter_ignores_stale_lease(adapter: Any):
    adapter.publish("order-17", "paid")
    adapter.publish("order-17", "shipped")
    lease = adapter.claim("worker-1", 30)
    adapter.ack(lease)

    adapter.ack(lease)
    adapter.nack(lease, 60)

    assert adapter.claim("worker-1", 30).payload == "shipped"


def test_adapter_reads_legacy_messages(
    adapter: Any, default_client: redis.Redis, queue_prefix: str
):
    elements = [json.dumps(payload) for payload in PAYLOADS]
    default_client.rpush(f"{queue_prefix}:q:order-17", *elements)
    default_client.zadd(f"{queue_prefix}:ready:2", {"order-17": 0})
    default_client.hset(f"{queue_prefix}:prio", "order-17", 2)

    for payload in PAYLOADS:
        lease = adapter.claim("worker-1", 30)
        assert lease.payload == payload
        adapter.ack(lease)


@pytest.fixture
def shop(project: Project, default_client: redis.Redis, default_server: Server) -> Project:
    """The migration guide's project, with tasks that fail on request."""
    write_guide(project, default_server)
    probes = f"# shop/handlers.py\n{(FILES / 'rq_probes.py').read_text()}"
    # The supervisor's processes inherit this variable.
    supervisor = 'os.environ.setdefault("SUPERVISOR_PID", str(os.getpid()))\n'
    project.write(Block("python", probes), Block("python", SETTINGS + supervisor))
    (project.directory / "events").touch()
    project.run("django-admin migrate --run-syncdb")
    return project


def get_equivalent(rq_text: str) -> str:
    """Return the code that the guide's tables give for something in django-rq."""
    [row] = [line for line in RQ_ADVICE.splitlines() if line.startswith(f"| {rq_text}")]
    return coded(row.split(" | ")[1])[0]


def enqueue_jobs(shop: Project, *jobs: tuple[str, str]) -> list[str]:
    """Enqueue each pair of a step and the options for `using()`. Return the ids."""
    lines = [f"print(job.using({options}).enqueue({step!r}).id)" for step, options in jobs]
    return shop.shell("\n".join(["from shop.handlers import job", *lines])).split()


def run_worker(
    shop: Project, command: str = "run_group_workers default", *, min_steps: int = 0
) -> list[str]:
    """Run a burst, and return the steps that have started in it and in earlier ones."""
    while True:  # A burst may end before a retry is due, or a dead worker's lease has expired.
        shop.run(f"django-admin {command} --burst")
        steps = (shop.directory / "events").read_text().split()
        if len(steps) >= min_steps:
            return steps


@pytest.mark.long
def test_order_of_queues_is_not_kept(shop: Project):
    enqueue_jobs(shop, *[("first", ""), ("second", "queue_name='mail'")] * 20)

    steps = run_worker(shop, "run_group_workers default mail")

    assert sorted(steps) == ["first"] * 20 + ["second"] * 20 != steps


@pytest.mark.long
def test_priorities_keep_a_strict_order_despite_failures(shop: Project):
    high, low = get_equivalent("The queue `high`"), get_equivalent("The queue `low`")
    enqueue_jobs(shop, *[("low", low)] * 10, *[("default", "")] * 10)
    urgent_only = get_equivalent("`rqworker high`")

    enqueue_jobs(shop, ("crash-once", high))
    run_worker(shop, urgent_only, min_steps=2)
    [retried] = enqueue_jobs(shop, ("retry-later", high))
    assert run_worker(shop, urgent_only) == ["crash-once", "crash-once", "retry-later"]

    shop.shell(f"from groupqueue import get_queue; get_queue().retry({retried!r})")
    enqueue_jobs(shop, *[("high", high)] * 10)
    steps = run_worker(shop, get_equivalent("`rqworker high default low`"))
    assert steps[3:] == ["retry-later"] + ["high"] * 10 + ["default"] * 10 + ["low"] * 10


@pytest.mark.long
def test_waiting_retry_does_not_delay_lower_priorities(shop: Project):
    enqueue_jobs(shop, ("default", ""), ("retry-later", get_equivalent("The queue `high`")))

    assert run_worker(shop) == ["retry-later", "default"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("step", "seconds", "options", "starts", "expected"),
    [
        ("succeed", 0, {}, 0, "errored ReportTimeout"),
        ("fail-once", 600, {"max_attempts": 2, "backoff": (0.001, 0.001)}, 2, "completed"),
        ("fail-once", 600, {"max_attempts": 2, "backoff": (3600, 3600)}, 1, "running ValueError"),
        ("hang", 600, {"timeout": 2}, 1, "errored HandlerTimeout"),
        ("crash-once", 600, {}, 2, "completed"),
        pytest.param("fail", 600, {}, 1, "errored ValueError", marks=pytest.mark.extended),
        pytest.param("crash", 600, {}, 3, "errored", marks=pytest.mark.extended),
    ],
)
def test_report_records_how_its_task_ended(
    shop: Project, *, step: str, seconds: int, options: dict[str, Any], starts: int, expected: str
):
    override = f'TASKS["default"]["OPTIONS"]["TASK_OPTIONS"]["shop.tasks.build_report"] = {options}'
    shop.write(Block("python", f"{SETTINGS}{override}\n"))
    shop.environment["STEP"] = step
    result_id = shop.shell(BUILD_REPORT.format(seconds=seconds)).strip()

    steps = run_worker(shop, min_steps=starts)

    assert steps == [step] * starts  # After the hang, `finally` has recorded nothing.
    assert shop.shell(READ_REPORT.format(id=result_id)).startswith(expected)


@pytest.mark.long
@pytest.mark.extended
def test_report_is_completed_after_its_whole_worker_is_killed(shop: Project):
    lease = 'GROUPQUEUE["default"]["VISIBILITY_TIMEOUT"] = {}\n'
    shop.write(Block("python", SETTINGS + lease.format(2)))
    shop.environment["STEP"] = "kill-worker-once"
    read_report = READ_REPORT.format(id=shop.shell(BUILD_REPORT.format(seconds=600)).strip())
    with pytest.raises(AssertionError):
        run_worker(shop)
    assert shop.shell(read_report).split() == ["running"]

    shop.write(Block("python", SETTINGS + lease.format(30)))
    run_worker(shop, min_steps=2)

    assert shop.shell(read_report).startswith("completed")


@pytest.mark.long
def test_replacements_for_the_list_of_jobs(shop: Project):
    tests = TEST_JOBS.format(
        count=get_equivalent("`len(queue.jobs)`"),
        mail_count=get_equivalent("The same, for the queue `mail`"),
        assert_enqueued=get_equivalent("`queue.jobs[0]"),
        assert_empty=get_equivalent("`queue.is_empty()`"),
        clear=get_equivalent("`queue.empty()`"),
    )
    shop.write(Block("python", tests))

    assert shop.run_tests() == 3

"""Tasks with another decorator below `@task`, which may shift their arguments."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from itertools import product
from typing import Any

import pytest
import sentry_sdk
from django.db import transaction

from groupqueue import get_queue
from groupqueue.tasks import enqueue_many
from groupqueue.tasks.compat import InvalidTask
from groupqueue.testing import run_until_empty
from tests.configuration import configure_tasks
from tests.markdown import DOCS, blocks, section
from tests.tasks.conftest import Define
from tests.tasks.job_helpers import run_failures
from tests.tasks.settings_block import _block  # noqa: F401 - a fixture
from tests.tasks.step_helpers import ORDER

pytestmark = pytest.mark.django_db

Function = Callable[..., Any]
Log = pytest.LogCaptureFixture
REMEDY = "decorate a separate function, and call it from a plain task"


def wrap(parameters: str, arguments: str = "") -> Callable[[Function], Function]:
    """Return a decorator whose wrapper has these parameters, and passes on these arguments."""

    def decorate(function: Function) -> Function:
        wrapper = eval(f"lambda {parameters}: function({arguments})", {"function": function})
        return functools.wraps(function)(wrapper)

    return decorate


takes_tenant = wrap("tenant, *args, **kwargs", "*args, **kwargs")


def binds(function: Function) -> Function:
    """Check the arguments and set `__signature__`, as the package `decorator` does."""
    signature = inspect.signature(function)

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        signature.bind(*args, **kwargs)
        return function(*args, **kwargs)

    vars(wrapper)["__signature__"] = signature
    return wrapper


def explains(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except TypeError as error:
            raise TypeError("The call has failed") from error

    return wrapper


def rewords(function: Function) -> Function:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except TypeError:
            raise TypeError("The call has failed") from None

    return wrapper


def renames(function: Function) -> Function:
    """Like a factory of tasks, name the wrapper differently from its function."""
    wrapper = transaction.atomic(function)
    function.__qualname__ = "template"
    return wrapper


def declares_tenant(function: Function) -> Function:
    wrapper = takes_tenant(function)
    vars(wrapper)["__signature__"] = inspect.signature(lambda tenant, number: None)
    return wrapper


def define_job(define: Define, decorator: Function, parameters: str, **options: Any) -> Any:
    source = f"@task(**options)\n@decorator\ndef job({parameters}): ..."
    options = options or {"group": ORDER}
    options["takes_context"] = parameters.startswith("context")
    return define(source, decorator=decorator, options=options).job


def read_warnings(caplog: Log) -> list[str]:
    records = caplog.records
    return [
        item.message for item in records if vars(item).get("action") == "task_arguments_shifted"
    ]


# The warning -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("decorator", "parameters", "args", "group"),
    [
        (takes_tenant, "number, cents=0", ("acme", 17), "order-acme"),
        (wrap("context, tenant, *args"), "context, number, cents=0", ("acme", 17), "order-acme"),
        (wrap("number, cents"), "gateway, number, cents=0", (17, 250), "order-250"),
        (wrap("number"), "gateway, number=0", (17,), "order-0"),
        (wrap("tenant, pk"), "number, cents=0, note=''", ("acme", 17), "order-acme"),
        (wrap("tenant, number"), "number, gateway", ("acme", 17), "order-acme"),
        (wrap("pk, *args"), "number", (17,), "order-17"),
        (lambda job: binds(takes_tenant(job)), "number, cents=0", ("acme", 17), "order-acme"),
        (lambda job: takes_tenant(binds(job)), "number, cents=0", ("acme", 17), "order-acme"),
        (lambda job: explains(takes_tenant(job)), "number, cents=0", ("acme", 17), "order-acme"),
    ],
)
def test_shifted_argument_is_reported_once_and_keeps_its_group(
    *,
    define: Define,
    caplog: Log,
    decorator: Function,
    parameters: str,
    args: tuple[Any, ...],
    group: str,
) -> None:
    job = define_job(define, decorator, parameters)

    results = [job.enqueue(*args), job.using(priority=1).enqueue(*args)]

    assert [result.task.group for result in results] == [group, group]
    [warning] = read_warnings(caplog)
    for text in ("tests.jobs.job", REMEDY, "same parameter name"):
        assert text in warning


@pytest.mark.parametrize("backend", ["GroupQueueBackend", "ImmediateBackend", "DummyBackend"])
@pytest.mark.parametrize(
    "options",
    [
        {"dedup_key": "job-{number}"},
        {"concurrency": 2, "concurrency_key": "job-{number!s}"},
        {"group": ORDER, "dedup_key": "job-{number}-{rest}", "coalesce": False},
        {"group": "order-{rest[0]}"},
    ],
)
def test_every_template_is_checked_on_every_backend(
    define: Define, caplog: Log, settings: Any, backend: str, options: dict[str, Any]
) -> None:
    settings.TASKS = {"default": {"BACKEND": f"groupqueue.tasks.{backend}"}}

    define_job(define, takes_tenant, "number, *rest", **options).enqueue("acme", 17)

    assert len(read_warnings(caplog)) == 1


def test_template_from_the_settings_is_checked_in_bulk(
    define: Define, caplog: Log, settings: Any
) -> None:
    configure_tasks(settings, TASK_OPTIONS={"tests.jobs.*": {"group": ORDER}})
    job = define_job(define, takes_tenant, "number, cents=0", priority=1)

    enqueue_many(job, [("acme", 17), ("acme", 18)])

    assert len(read_warnings(caplog)) == 1


@pytest.mark.parametrize(
    ("decorator", "parameters", "args"),
    [
        (wrap("number, cents"), "number, cents", (17, 250)),
        (wrap("number, *args, **kwargs"), "number, cents", (17, 250)),
        (wrap("number, pk, *args"), "number, user", (17, 1)),
        (wrap("number"), "number, gateway=None", (17,)),
        (wrap("number, dry_run=False"), "number", (17,)),
        (wrap("pk"), "number", (17,)),
        (wrap("pk, *, force=False"), "number, /", (17,)),
        (wrap("pk, *args"), "user, number=17", (1,)),
        (wrap("ctx, *args, **kwargs"), "context, number", (17,)),
        (wrap("ctx, number"), "context, number", (17,)),
        (declares_tenant, "number", ("acme", 17)),
        (binds, "number", (17,)),
        (transaction.atomic, "number", (17,)),
        (sentry_sdk.trace, "number", (17,)),
        (sentry_sdk.monitor(monitor_slug="job"), "number", (17,)),
    ],
)
def test_argument_that_keeps_its_position_is_not_reported(
    define: Define, caplog: Log, decorator: Function, parameters: str, args: tuple[Any, ...]
) -> None:
    result = define_job(define, decorator, parameters).enqueue(*args)

    assert (result.task.group, read_warnings(caplog)) == ("order-17", [])


def test_call_is_only_reported_if_a_template_reads_a_position(define: Define, caplog: Log) -> None:
    job = define_job(define, wrap("pk, *args, **kwargs"), "user, number=0")

    job.enqueue(1, number=17)
    job.using(group="order-17").enqueue(1, 17)
    job.using(group=lambda pk, number: f"order-{number}").enqueue(1, 17)
    assert not read_warnings(caplog)

    job.enqueue(1, 17)
    assert len(read_warnings(caplog)) == 1


# Errors and the remedy -------------------------------------------------------------------


@pytest.mark.parametrize("is_decorated", [True, False])
def test_refusal_names_the_remedy_only_for_a_decorated_task(
    define: Define, *, is_decorated: bool
) -> None:
    decorator = wrap("*args", "'gateway', *args") if is_decorated else lambda job: job

    with pytest.raises(TypeError, match="takes different arguments") as refusal:
        define_job(define, decorator, "gateway, number").enqueue(17)
    with pytest.raises(InvalidTask, match="not a parameter") as declaration:
        define_job(define, decorator, "number", group="{tenant}")

    assert [REMEDY in str(error.value) for error in (refusal, declaration)] == [is_decorated] * 2


@pytest.mark.parametrize("has_remedy", [True, False])
def test_documented_remedy_keeps_an_unpaid_order_from_shipping(
    define: Define, caplog: Log, *, has_remedy: bool
) -> None:
    [example] = blocks(section(DOCS / "how-to/tasks.md", "Other decorators"), "python")
    source = example.text.replace("...", "1 / 0")  # The charge fails.
    if not has_remedy:
        source += f"\n@task(group={ORDER!r})\n@with_tenant\ndef charge_order(number, cents=0): 1/0"
    source += f"\n@task(group={ORDER!r})\ndef ship(number): calls.append(number)"
    shop = define(source)

    shop.charge_order.enqueue("acme", 17, *[250] * has_remedy)
    shop.ship.enqueue(17)
    run_until_empty(raise_errors=False, advance_parked=True)

    assert (shop.calls, len(read_warnings(caplog))) == (([], 0) if has_remedy else ([17], 1))


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("once", [False, True])
@pytest.mark.django_db(transaction=True)
def test_type_error_after_the_body_uses_the_tasks_own_attempts(
    define: Define, *, is_async: bool, once: bool
) -> None:
    keyword, wait = ("async def", "await") if is_async else ("def", "")
    source = f"""
        def with_tenant(function):
            @wraps(function)
            {keyword} wrapper(tenant, *args):
                return tenant + {wait} function(*args)
            return wrapper

        @task(max_attempts=1, once={once}, on_exhausted="dead_letter")
        @with_tenant
        {keyword} job(number):
            calls.append(number)
        """
    jobs = define(source, wraps=functools.wraps)
    jobs.job.enqueue("acme", 17)

    run_until_empty(raise_errors=False, advance_parked=True)

    [letter] = get_queue().dead_letters().letters
    assert jobs.calls == [17]
    assert "TypeError: can only concatenate str" in letter.error


@pytest.mark.parametrize("decorator", [explains, rewords])
def test_reworded_error_from_inspect_in_the_body_is_the_tasks_own(
    define: Define, decorator: Function
) -> None:
    source = """
        @task(max_attempts=1)
        @takes_tenant
        @decorator
        def job(number):
            calls.append(number)
            helper()
        """
    jobs = define(source, takes_tenant=takes_tenant, decorator=decorator, helper=binds(lambda a: a))
    jobs.job.enqueue("acme", 17)

    run_until_empty(raise_errors=False, advance_parked=True)

    assert jobs.calls == [17]


@pytest.mark.parametrize(
    ("decorator", "args"),
    [
        *product([binds, transaction.atomic, wrap("a, b", "a, b")], [(1,), (1, 2, 3)]),
        (lambda job: explains(binds(job)), (1,)),
        (lambda job: rewords(binds(job)), (1,)),
        *product([explains, rewords, renames], [(1, 2, 3)]),
    ],
)
def test_call_from_another_release_is_still_an_unknown_task(
    define: Define, decorator: Function, args: tuple[int, ...]
) -> None:
    result = define("@task\ndef job(*args): ...").job.enqueue(*args)
    define_job(define, decorator, "a, b", max_attempts=1)

    assert run_failures(advance_parked=False) == ["retry"]
    assert "UnknownTask" in get_queue().explain(result.id).group.last_error

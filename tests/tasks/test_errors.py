"""Tests that common mistakes raise errors that name the task and the fix."""

from __future__ import annotations

import datetime
import logging
import sys
from typing import TYPE_CHECKING, Any

import pytest
from django.template import Context, Engine
from django.utils.translation import gettext_lazy

from groupqueue import handler, handlers, registry, signals
from groupqueue.exceptions import HandlerError
from groupqueue.tasks.compat import InvalidTask
from groupqueue.testing import run_until_empty
from groupqueue.worker import logs
from tests.tasks import shop
from tests.tasks.conftest import Define

if TYPE_CHECKING:
    from pytest_django import Settings

pytestmark = pytest.mark.usefixtures("default_client")


@pytest.mark.parametrize("name", ["delay", "apply_async"])
def test_celery_method_names_its_replacement(name: str) -> None:
    with pytest.raises(AttributeError, match=rf"shop.charge .*{name}.*\.enqueue\("):
        getattr(shop.charge, name)
    assert not hasattr(shop.charge, name)
    assert not hasattr(shop.charge, "other")


def test_calling_a_task_names_the_alternatives() -> None:
    with pytest.raises(TypeError, match=r"shop.charge .*\.enqueue\(\).*\.call\(\)"):
        shop.charge(17)
    with pytest.raises(HandlerError, match="must be a function"):
        handler("charges")(shop.charge)
    template = Engine().from_string("{{ task.name }}")
    assert template.render(Context({"task": shop.charge})) == "charge"


@pytest.mark.parametrize("error_class", [InvalidTask, AttributeError])
def test_run_after_must_be_a_datetime(error_class: type[Exception]) -> None:
    with pytest.raises(error_class, match=r"shop.charge: run_after .*timezone.now\(\) \+"):
        shop.charge.using(run_after=datetime.timedelta(minutes=5))


@pytest.mark.parametrize("backend", ["GroupQueueBackend", "ImmediateBackend", "DummyBackend"])
def test_argument_that_is_not_json_is_named(
    define: Define, settings: Settings, backend: str
) -> None:
    settings.TASKS = {"default": {"BACKEND": f"groupqueue.tasks.{backend}"}}
    job = define("@task(takes_context=True)\ndef job(context, to, *rest, text=''): ...").job
    secret = gettext_lazy("a secret")

    for args, kwargs, error_class, name in (
        ([secret], {}, TypeError, "'to'"),
        ([1, 2, {3}], {}, TypeError, "3"),
        ([1], {"text": [{"key": secret}]}, TypeError, "'text'"),
        ([b"\xff"], {}, ValueError, "'to'"),
    ):
        with pytest.raises(error_class, match=rf"argument {name} .*jobs.job.*; pass ") as raised:
            job.enqueue(*args, **kwargs)
        assert "a secret" not in str(raised.value)


def test_arguments_that_cannot_fill_a_template_name_the_task(define: Define) -> None:
    job = define("@task(group='order:{number}')\ndef job(number): ...").job

    with pytest.raises(TypeError, match=r"jobs.job .*'number'"):
        job.enqueue()


def test_missing_tasks_setting_names_the_backend(define: Define, settings: Settings) -> None:
    settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}
    if "django.tasks" not in sys.modules:
        settings.TASKS = None  # The backport's default.

    with pytest.raises(InvalidTask, match=r"TASKS = .*groupqueue.tasks.GroupQueueBackend"):
        define("@task(group='g')\ndef job(): ...")


@pytest.mark.parametrize("action", ["halt", "dead_letter"])
def test_final_log_record_names_the_task(
    define: Define, caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest, action: str
) -> None:
    signal, receiver = {
        "halt": (signals.group_halted, logs._log_group_halted),
        "dead_letter": (signals.message_dead, logs._log_dead),
    }[action]
    signal.connect(receiver)
    request.addfinalizer(lambda: signal.disconnect(receiver))
    define(f"@task(max_attempts=1, on_exhausted={action!r})\ndef job(): 1 / 0").job.enqueue()

    run_until_empty(raise_errors=False)

    last = [record for record in caplog.records if record.name == "groupqueue.worker"][-1]
    assert (last.levelno, "'tests.jobs.job'" in last.getMessage()) == (logging.ERROR, True)


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated at definition")
def test_annotations_may_be_imported_for_type_checking_only(
    define: Define, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry, "_handlers", dict(handlers.registered()))
    source = """
        @handler("typed")
        def typed(delivery: Missing) -> Missing: calls.append("handler")

        @task(group="g{number}", every="1h")
        def job(number: Missing = 1) -> Missing: calls.append("task")
    """
    jobs: Any = define(source, handler=handler)
    jobs.job.enqueue(2)
    jobs.typed.publish({}, group="g2")

    run_until_empty()

    assert jobs.calls == ["task", "handler"]
    assert "different arguments" in handlers.get_handler("django.tasks").check_arguments(
        {"task": "tests.jobs.job", "args": [1, 2], "kwargs": {}}
    )


def test_invalid_option_names_its_task_once(define: Define) -> None:
    with pytest.raises(InvalidTask, match="backoff") as raised:
        define('@task(backoff="1h")\ndef job(): ...')

    assert str(raised.value).count("tests.jobs.job") == 1

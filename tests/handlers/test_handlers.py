"""Tests for handler registration, options and discovery."""

from __future__ import annotations

import functools
import importlib
import inspect
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, get_overloads, get_type_hints
from unittest import mock

import pytest
from django.test import override_settings

import groupqueue
from groupqueue import Delivery, Outgoing, handler, handlers, publishing, registry, tasks
from groupqueue.common.compat import RENAMES
from groupqueue.conf import get_config
from groupqueue.core import calls
from groupqueue.core.codec import Content
from groupqueue.core.messages import Lease
from groupqueue.core.retries import RetryPolicy
from groupqueue.exceptions import HandlerError, Reject, Retry
from groupqueue.handlers import decorator
from groupqueue.testing import capture_published
from support.servers import free_port
from tests.table_rows import row

if TYPE_CHECKING:
    from pytest_django import Settings

LEASE = Lease("order-17", 1_000, "0" * 32, b"", 2, 4, 1, 1_700_000_000_123, 0)


def make_delivery(topic: str = "orders.paid", payload: object = None) -> Delivery:
    return Delivery(LEASE, Content(topic, payload, {"trace": "t1"}), "default")


@pytest.fixture(autouse=True)
def own_registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """An empty handler registry for each test."""
    monkeypatch.setattr(registry, "_handlers", {})
    yield
    sys.modules.pop("tests.handlers_app.handlers", None)


# Registration ------------------------------------------------------------


def test_handler_is_registered_by_topic() -> None:
    @handler("orders.paid")
    def order_paid(delivery: Delivery) -> None: ...

    assert handlers.get_handler("orders.paid") is order_paid
    assert handlers.get_handler("orders.sent") is None
    assert dict(handlers.registered()) == {"orders.paid": order_paid}
    assert order_paid.topic == "orders.paid"
    assert not order_paid.is_async


def test_registry_is_read_only() -> None:
    with pytest.raises(TypeError):
        handlers.registered()["orders.paid"] = None  # type: ignore[index]


def test_handler_decorator_wraps_the_function() -> None:
    @handler("orders.paid")
    def order_paid(delivery: Delivery) -> str:
        """Book the payment."""
        return f"booked {delivery.payload}"

    assert order_paid(make_delivery(payload=17)) == "booked 17"
    assert order_paid.__doc__ == "Book the payment."
    assert order_paid.__name__ == "order_paid"  # type: ignore[attr-defined]
    assert repr(order_paid).endswith("order_paid of 'orders.paid'>")


async def test_async_handler_is_awaitable() -> None:
    @handler("orders.paid")
    async def order_paid(delivery: Delivery) -> str:
        return f"booked {delivery.payload}"

    assert order_paid.is_async
    assert await order_paid(make_delivery(payload=17)) == "booked 17"


def test_async_callable_object_is_detected() -> None:
    class OrderPaid:
        async def __call__(self, delivery: Delivery) -> None: ...

    assert handler("orders.paid")(OrderPaid()).is_async


def test_function_can_handle_two_topics() -> None:
    @handler("orders.paid")
    @handler("orders.refunded")
    def booked(delivery: Delivery) -> str:
        return delivery.topic

    assert handlers.get_handler("orders.paid") is booked
    refunded = handlers.get_handler("orders.refunded")
    assert refunded is not None
    assert refunded.topic == "orders.refunded"
    assert refunded(make_delivery("orders.refunded")) == "orders.refunded"


def test_duplicate_topic_is_rejected() -> None:
    @handler("orders.paid")
    def first(delivery: Delivery) -> None: ...

    with pytest.raises(HandlerError) as excinfo:

        @handler("orders.paid")
        def second(delivery: Delivery) -> None: ...

    prefix = f"{__name__}.test_duplicate_topic_is_rejected.<locals>"
    for name in ("'orders.paid'", f"{prefix}.first", f"{prefix}.second"):
        assert name in str(excinfo.value)
    assert handlers.get_handler("orders.paid") is first


def test_module_reload_replaces_handlers() -> None:
    module = importlib.import_module("tests.handlers_app.handlers")
    before = handlers.get_handler("handlers_app.sync")

    importlib.reload(module)

    after = handlers.get_handler("handlers_app.sync")
    assert after is module.handle
    assert after is not before


UNWRAPPED_DECORATORS = """
from groupqueue import handler

def logged(function):
    def wrapper(delivery):
        return function(delivery)
    return wrapper

def declare(function):
    return handler("unwrapped")(logged(function))
"""


@pytest.mark.parametrize("decorators", ['@handler("unwrapped")\n@logged', "@declare"])
def test_duplicate_handlers_are_detected_if_decorator_omits_functools_wraps(
    decorators: str,
) -> None:
    namespace = {"__name__": "shop"}
    exec(UNWRAPPED_DECORATORS, namespace)

    def load(filename: str, *names: str, offset: int = 0) -> None:
        source = "".join(f"{decorators}\ndef {name}(d): return {name!r}\n" for name in names)
        exec(compile("\n" * offset + source, filename, "exec"), dict(namespace))

    with pytest.raises(HandlerError, match=r"a\.py:1 .*a\.py:[34]"):
        load("a.py", "first", "second")
    with pytest.raises(HandlerError, match=r"a\.py:1 .*b\.py:1"):
        load("b.py", "second")
    assert handlers.registered()["unwrapped"]([]) == "first"

    load("a.py", "reloaded", offset=5)
    assert handlers.registered()["unwrapped"]([]) == "reloaded"


@pytest.mark.parametrize("decorator", ["", "@logged"])
def test_setup_function_can_register_handlers_repeatedly(decorator: str) -> None:
    source = f"""
def ready(result):
    @handler("redeclared")
    {decorator}
    def handle(delivery):
        return result

ready(1)
ready(2)
"""
    exec(UNWRAPPED_DECORATORS + source, {"__name__": "shop"})

    assert handlers.registered()["redeclared"]([]) == 2


def test_local_handler_can_be_redefined() -> None:
    @handler("redefined")
    def handle(delivery) -> None: ...

    @handler("redefined")  # type: ignore[no-redef]
    def handle(delivery) -> None: ...  # noqa: F811

    assert handlers.registered()["redefined"] is handle


def test_invalid_topic_or_batch_is_rejected() -> None:
    for topic in ["", "t" * 201, None, 17, b"orders.paid"]:
        with row(topic), pytest.raises(HandlerError, match="needs a topic"):
            handler(topic)

    for batch in [0, -1, 1001, True, 2.0, "x", [3]]:
        with (
            row(batch),
            pytest.raises(HandlerError, match=r"batch=.*1 to 1000"),
        ):
            handler("orders.paid", batch=batch)


def test_batch_handler_receives_a_list() -> None:
    for batch in [1, 1000]:

        @handler("orders.paid", batch=batch)
        def orders_paid(deliveries: list[Delivery]) -> list[object]:
            return [delivery.payload for delivery in deliveries]

        assert orders_paid.batch == batch
        assert orders_paid([make_delivery(payload=17)]) == [17]


def test_decorator_without_arguments_raises_an_error_that_shows_correct_usage() -> None:
    with pytest.raises(HandlerError, match=r'as in @handler\("orders.paid"\)'):

        @handler  # type: ignore[arg-type]
        def order_paid(delivery: Delivery) -> None: ...


def takes_nothing() -> None: ...


def takes_two(delivery: Delivery, other: object) -> None: ...


def takes_a_keyword(*, delivery: Delivery) -> None: ...


def generator(delivery: Delivery) -> Iterator[None]:
    yield


async def async_generator(delivery: Delivery) -> Any:
    yield


class NotAFunction:
    def __init__(self, delivery: Delivery) -> None: ...


def test_invalid_function_is_rejected() -> None:
    for function, expected in [
        (takes_nothing, "too many positional arguments"),
        (takes_two, "'other'"),
        (takes_a_keyword, "one argument"),
        (generator, "be a generator"),
        (async_generator, "be a generator"),
        (NotAFunction, "be a function"),
        (17, "be a function"),
    ]:
        with row(function, expected):
            with pytest.raises(HandlerError) as excinfo:
                handler("orders.paid")(function)

            assert expected in str(excinfo.value)
            assert handlers.get_handler("orders.paid") is None


def inject_ledger(function: Callable[[Delivery, str], str]) -> Callable[[Delivery], str]:
    @functools.wraps(function)
    def wrapper(delivery: Delivery) -> str:
        return function(delivery, "ledger")

    return wrapper


def test_inner_decorator_can_inject_arguments_into_handler() -> None:
    @handler("orders.paid")
    @inject_ledger
    def order_paid(delivery: Delivery, ledger: str) -> str:
        return ledger

    assert order_paid(make_delivery()) == "ledger"


def test_async_handler_wrapped_in_sync_decorator_raises_an_error() -> None:
    def sync_decorator(function: Callable[[Delivery], Any]) -> Callable[[Delivery], Any]:
        def wrapper(delivery: Delivery) -> Any:
            return function(delivery)

        return wrapper

    @handler("orders.paid")
    @sync_decorator
    async def order_paid(delivery: Delivery) -> None: ...

    with pytest.raises(HandlerError, match="coroutine"):
        order_paid(make_delivery())


# Options -------------------------------------------------------------------------------


def test_handler_uses_retry_policy_and_timeout_of_its_queue_by_default(settings: Settings) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": "default", "HANDLER_TIMEOUT": 9}}
    policy = RetryPolicy(max_attempts=2)

    instance = handler("orders.paid")(noop)

    assert instance.policy_for(policy) is policy
    assert instance.timeout_seconds is None
    assert instance.timeout_for(get_config()) == 9.0


def noop(delivery: Delivery) -> None: ...


def test_handler_options_override_queue_settings(settings: Settings) -> None:
    settings.GROUPQUEUE = {"default": {"CONNECTION": "default", "HANDLER_TIMEOUT": 9}}

    instance = handler(
        "orders.paid",
        max_attempts=1,
        max_crashes=2,
        backoff=(3, 4),
        max_block=timedelta(hours=1),
        on_exhausted="dead_letter",
        timeout=5,
    )(noop)

    assert instance.policy_for(RetryPolicy()) == RetryPolicy(
        max_attempts=1,
        max_crashes=2,
        backoff_base_seconds=3.0,
        backoff_cap_seconds=4.0,
        max_block_seconds=3600.0,
        outage_seconds=None,
        on_exhausted="dead_letter",
    )
    assert instance.timeout_for(get_config()) == 5.0


def test_omitted_options_keep_queue_values() -> None:
    instance = handler("orders.paid", backoff={"cap": 60})(noop)

    policy = instance.policy_for(RetryPolicy(max_attempts=9, backoff_base_seconds=7.0))

    assert policy == RetryPolicy(max_attempts=9, backoff_base_seconds=7.0, backoff_cap_seconds=60.0)


def test_invalid_option_is_rejected() -> None:
    for option, value, expected in [
        ("max_attempts", 0, "at least 1"),
        ("max_crashes", True, "integer"),
        ("backoff", 5, "(base, cap)"),
        ("on_exhausted", "drop", "'dead_letter_group'"),
        ("max_block", 0, "positive"),
        ("timeout", 0, "positive"),
        ("queue", None, "name"),
    ]:
        with row(option, value, expected):
            with pytest.raises(HandlerError) as excinfo:
                handler("orders.paid", **{option: value})  # type: ignore[arg-type]

            for part in ("'orders.paid'", f"{option}=", expected, repr(value)):
                assert part in str(excinfo.value)


# Policies by error ---------------------------------------------------------------------


class Flaky(OSError):
    pass


def test_on_error_overrides_handler_policy() -> None:
    instance = handler(
        "orders.paid",
        max_attempts=7,
        on_error={
            ValueError: "dead_letter",
            KeyError: "retry",
            OSError: {"max_attempts": 20, "backoff": (1, 60), "max_block": 600},
        },
    )(noop)
    handler_policy = RetryPolicy(max_attempts=7, outage_seconds=None)

    assert instance.policy_after(ValueError(), RetryPolicy()) == RetryPolicy(
        max_attempts=1, outage_seconds=None, on_exhausted="dead_letter"
    )
    assert instance.policy_after(KeyError(), RetryPolicy()) == handler_policy
    assert instance.policy_after(OSError(), RetryPolicy()) == RetryPolicy(
        max_attempts=20,
        backoff_cap_seconds=60.0,
        max_block_seconds=600.0,
        outage_seconds=None,
    )
    assert instance.policy_after(ZeroDivisionError(), RetryPolicy()) == handler_policy
    assert instance.policy_for(RetryPolicy()) == handler_policy


def test_policy_for_the_most_specific_exception_class_is_used() -> None:
    for classes in ([Exception, OSError, Flaky], [Flaky, OSError, Exception]):
        attempts = {Exception: 2, OSError: 3, Flaky: 4}
        instance = handler(
            f"orders.{classes[0].__name__}",
            on_error={cls: {"max_attempts": attempts[cls]} for cls in classes},
        )(noop)

        for error, allowed in ((Flaky(), 4), (TimeoutError(), 3), (ValueError(), 2)):
            assert instance.policy_after(error, RetryPolicy()).max_attempts == allowed


def test_on_error_accepts_base_exception_subclasses() -> None:
    instance = handler("orders.paid", on_error={SystemExit: "halt"})(noop)

    assert instance.policy_after(SystemExit(), RetryPolicy()).max_attempts == 1


def test_on_error_option_is_ignored_when_handler_raises_retry_or_reject() -> None:
    for exception in [Retry(delay=1), Reject("no such order")]:
        instance = handler("orders.paid", on_error={Exception: "dead_letter"})(noop)

        assert instance.policy_after(exception, RetryPolicy()) == RetryPolicy()


def test_invalid_on_error_is_rejected() -> None:
    for on_error, expected in [
        ([ValueError], r"on_error.*mapping.*ValueError"),
        ({"ValueError": "retry"}, r"on_error.*'ValueError'.*class"),
        ({int: "retry"}, r"on_error.*'int'.*class"),
        ({ValueError: "drop"}, r"on_error\[ValueError\].*'halt'.*'drop'"),
        ({ValueError: 3}, r"on_error\[ValueError\].*'retry'.* 3"),
        ({ValueError: {"attempts": 3}}, r"on_error\[ValueError\].*max_attempts.*'attempts'"),
        ({ValueError: {"max_attempts": 0}}, r"on_error\[ValueError\] max_attempts.* 0"),
        ({ValueError: {"backoff": 5}}, r"on_error\[ValueError\] backoff.* 5"),
    ]:
        with row(on_error), pytest.raises(HandlerError, match=expected):
            handler("orders.paid", on_error=on_error)


# Publishing ----------------------------------------------------------------------------


async def test_handler_publishes_to_its_own_queue_by_default(settings: Settings) -> None:
    settings.GROUPQUEUE = dict.fromkeys(["default", "billing"], settings.GROUPQUEUE["default"])
    instance = handler("orders.paid", queue="billing")(noop)

    with capture_published() as published:
        ids = [
            instance.publish(1, group="g"),
            instance.publish(2, group="g", queue="default"),
            await instance.apublish(3, group="g"),
            await instance.apublish(4, group="g", queue="default"),
        ]

    assert [message.id for message in published] == ids
    assert [message.queue for message in published] == ["billing", "default"] * 2


async def test_publish_functions_forward_every_option(monkeypatch: pytest.MonkeyPatch) -> None:
    prepare = mock.Mock()
    dispatch, adispatch = mock.Mock(return_value={}), mock.AsyncMock(return_value={})
    monkeypatch.setattr(publishing, "prepare", prepare)
    monkeypatch.setattr(publishing, "dispatch", dispatch)
    monkeypatch.setattr(publishing, "adispatch", adispatch)
    options = {name: object() for name in inspect.signature(Outgoing).parameters if name != "topic"}
    commit_options = {"on_commit": False, "using": "other"}
    instance = handler("orders.paid")(noop)

    instance.publish(**options, **commit_options)
    await instance.apublish(**options, **commit_options)
    publishing.publish("orders.paid", **options, **commit_options)
    await publishing.apublish("orders.paid", **options, **commit_options)

    assert [call.args[1] for call in prepare.call_args_list] == [
        Outgoing("orders.paid", **options)
    ] * 4
    calls = dispatch.call_args_list + adispatch.call_args_list
    assert [call.kwargs for call in calls] == [commit_options] * 4


def get_parameters(function: Callable[..., Any], *ignored: str) -> list[inspect.Parameter]:
    return [p for p in inspect.signature(function).parameters.values() if p.name not in ignored]


def test_all_publish_functions_and_methods_accept_the_same_options() -> None:
    publish = publishing.publish

    assert get_parameters(publish, "queue", "on_commit", "using") == get_parameters(Outgoing)
    assert get_parameters(publishing.apublish) == get_parameters(publish)
    for method in (handlers.Handler.publish, handlers.Handler.apublish):
        assert get_parameters(method, "self", "queue") == get_parameters(publish, "topic", "queue")


def test_handler_overloads_have_the_same_parameters_as_the_implementation() -> None:
    narrowed = ("topic", "batch", "across_groups", "coalesce")
    shared = {parameter.name for parameter in get_parameters(handler, *narrowed)}
    hints = get_type_hints(handler)

    assert get_type_hints(decorator._Options) == {name: hints[name] for name in shared}
    for overload in get_overloads(handler):
        assert list(inspect.signature(overload).parameters) == [*narrowed, "options"]


# Discovery -----------------------------------------------------------------------------


def test_handler_modules_are_autodiscovered(settings: Settings) -> None:
    installed = [*settings.INSTALLED_APPS, "tests.handlers_app"]

    # Overriding INSTALLED_APPS calls ready() again, which runs autodiscovery.
    with override_settings(INSTALLED_APPS=installed):
        discovered = handlers.registered()
        assert set(discovered) == {"handlers_app.sync", "handlers_app.async"}
        assert discovered["handlers_app.async"].is_async


def test_error_in_handlers_module_aborts_startup(settings: Settings) -> None:
    handler("handlers_app.sync")(noop)

    installed = override_settings(INSTALLED_APPS=[*settings.INSTALLED_APPS, "tests.handlers_app"])
    with pytest.raises(HandlerError, match=r"noop and tests\.handlers_app\.handlers\.handle"):
        installed.enable()


# Package exports ------------------------------------------------------------


def test_package_import_does_not_load_django_or_redis() -> None:
    program = (
        "import sys, groupqueue, groupqueue.exceptions; "
        "from groupqueue import Retry, Message, Outgoing, Delivery; "
        "print([name for name in ('django', 'redis', 'asyncio') if name in sys.modules])"
    )

    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )

    assert result.stdout == "[]\n"


@pytest.mark.long
def test_redis_is_imported_lazily() -> None:
    program = (
        "import sys, django; from django.conf import settings; "
        "settings.configure(INSTALLED_APPS=['django.contrib.contenttypes', 'groupqueue'], "
        f"GROUPQUEUE={{'default': {{'CONNECTION': 'redis://127.0.0.1:{free_port()}/0'}}}}); "
        "django.setup(); from groupqueue import publish; from groupqueue.queues import get_queue; "
        "get_queue(); print('redis' in sys.modules)"
    )

    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )

    assert result.stdout == "False\n"


def test_all_lazily_exported_names_can_be_accessed() -> None:
    for name in groupqueue.__all__:
        assert getattr(groupqueue, name) is not None
        assert name in dir(groupqueue)

    with pytest.raises(AttributeError, match="'missing'"):
        groupqueue.missing  # noqa: B018


@pytest.mark.parametrize("package", [groupqueue, calls, tasks])
def test_type_checkers_see_the_lazily_exported_names(package: ModuleType) -> None:
    imported = re.findall(r"(?m)^    from \S+ import (\w+) as \1$", inspect.getsource(package))

    old_names = RENAMES.get(package.__name__, ())
    assert set(imported) == {*package.__all__} - {"__version__", *old_names}


def test_version_matches_pyproject() -> None:
    pyproject = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())

    assert groupqueue.__version__ == pyproject["project"]["version"]

"""Tests for the async API in an asyncio task that outlives its ASGI request."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest
from asgiref.testing import ApplicationCommunicator
from django.core.handlers.asgi import ASGIHandler
from django.db.backends.signals import connection_created
from django.http import HttpRequest, HttpResponse
from django.urls import path

from groupqueue import Outgoing, apublish, apublish_many, get_queue
from groupqueue.signals import message_published
from tests import settings as suite

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.urls(__name__),
    pytest.mark.usefixtures("default_client", "middleware"),
]


def sync_middleware(get_response: Callable[[HttpRequest], Any]) -> Callable[[HttpRequest], Any]:
    return lambda request: get_response(request)  # noqa: PLW0108 - hides that it may be async


class HeaderMiddleware:
    uses_database = True

    def publishing(self, message: Outgoing, queue: str) -> dict[str, str]:
        return {"tenant": "a"}


async def view(request: Any) -> HttpResponse:
    request.scope["start_task"]()
    return HttpResponse()


urlpatterns = [path("", view)]


@pytest.fixture(params=[[f"{__name__}.sync_middleware"], []], ids=["sync", "none"])
def middleware(request: pytest.FixtureRequest, settings: Any) -> None:
    settings.MIDDLEWARE = request.param


@pytest.fixture
def opened() -> Iterator[list[Any]]:
    """The database connections that were opened during the test."""
    connections = []

    def record(connection: Any, **_: object) -> None:
        connections.append(connection)

    connection_created.connect(record)
    yield connections
    connection_created.disconnect(record)


async def run_after_response(function: Callable[[], Awaitable[Any]]) -> Any:
    has_responded, tasks = asyncio.Event(), []

    async def run() -> Any:
        await has_responded.wait()
        return await function()

    scope = {"type": "http", "method": "GET", "path": "/"}
    client = ApplicationCommunicator(
        ASGIHandler(), scope | {"start_task": lambda: tasks.append(asyncio.create_task(run()))}
    )
    await client.send_input({"type": "http.request"})
    await client.wait(60)
    has_responded.set()
    return await tasks[0]


@pytest.mark.parametrize(
    "options",
    [{}, {"MIDDLEWARE": [HeaderMiddleware]}, {"OUTBOX": True}, {"OUTBOX": True, "DURABLE": True}],
    ids=["direct", "middleware", "outbox", "durable"],
)
async def test_publishing_and_actions_work_and_leave_no_connection_open(
    settings: Any, opened: list[Any], options: dict[str, Any]
) -> None:
    settings.GROUPQUEUE = {"default": settings.GROUPQUEUE["default"] | options}
    published = []

    def receive(message_id: str, **_: object) -> None:
        published.append(message_id)

    async def work() -> None:
        ids = [await apublish("t", 1, group="g")]
        ids += await apublish_many([Outgoing("t", 2, group="g")])
        assert published == ids
        assert await get_queue().apurge("g") == 2

    message_published.connect(receive)
    try:
        await run_after_response(work)
    finally:
        message_published.disconnect(receive)

    assert not [connection for connection in opened if connection.connection is not None]


if hasattr(suite, "TASKS"):
    from groupqueue.tasks import task

    @task
    def job() -> None:
        pass

    async def test_tasks_can_be_enqueued_and_looked_up() -> None:
        async def work() -> None:
            result = await job.aenqueue()
            assert (await job.aget_result(result.id)).id == result.id

        await run_after_response(work)

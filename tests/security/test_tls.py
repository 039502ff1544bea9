"""Tests for TLS connections and certificate verification."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
import redis.asyncio
from django.core.management import call_command

from groupqueue import apublish, get_queue
from groupqueue.exceptions import ServerUnavailable
from groupqueue.transport.async_redis import AsyncRedisTransport
from groupqueue.transport.connections import get_async_transport, location, reset_transports
from groupqueue.transport.diagnostics.tls_mismatch import get_scheme_hint
from groupqueue.transport.error_translation import NOTHING_SENT
from groupqueue.transport.redis import RedisTransport
from support.servers import Server, free_port
from tests.management.conftest import run_cli
from tests.tls import PASSWORD, Certificates, Endpoint, endpoint, endpoint_kinds
from tests.worker.harness import WorkerHarness

QUEUE = "safe"
HOSTNAME_MISMATCH = r"certificate is not valid for '127\.0\.0\.1'"


@pytest.fixture(autouse=True)
def _reset_transports() -> Iterator[None]:
    yield
    reset_transports()


@pytest.fixture(scope="session")
def unrelated_ca(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    """A CA that didn't sign the server's certificate."""
    return Certificates(tmp_path_factory.mktemp("certificates") / "strangers")


@pytest.mark.long
def test_publishing_handling_and_inspection_work_over_tls(
    harness: WorkerHarness, tls: Endpoint
) -> None:
    harness.add_queue(QUEUE, CONNECTION=tls.url())
    harness.publish("note", "sync", queue=QUEUE)
    assert run_cli("stats", "--queue", QUEUE, "--json").document["totals"]["messages"] == 1

    worker = harness.start_worker("--burst", queues=[QUEUE])

    assert worker.wait() == 0
    assert [trace.group for trace in harness.traces.all("ended")] == ["sync"]
    assert run_cli("doctor", QUEUE, "--fail-level", "warning").code == 0
    assert PASSWORD not in worker.printed + worker.log


async def test_async_api_works_over_tls(harness: WorkerHarness, tls: Endpoint) -> None:
    harness.add_queue(QUEUE, CONNECTION=tls.url())

    await apublish("note", {}, group="async", queue=QUEUE, on_commit=False)
    lease = await get_async_transport(QUEUE).claim("worker", 60)

    assert lease is not None
    assert (await get_queue(QUEUE).aexplain("async")).state == "leased"
    await get_async_transport(QUEUE).ack(lease)
    await get_async_transport(QUEUE).close()


async def test_transports_accept_tls_clients(tls: Endpoint, queue_prefix: str) -> None:
    transport = RedisTransport(redis.Redis.from_url(tls.url()), queue_prefix)
    async_transport = AsyncRedisTransport(redis.asyncio.Redis.from_url(tls.url()), queue_prefix)
    try:
        transport.publish("group", b"1")
        assert transport.wait_for_wakeup(10)
        lease = await async_transport.claim("worker", 60)
        assert lease is not None
        assert transport.ack(lease) == 0
    finally:
        transport.close()
        await async_transport.close()


# Certificate verification ---------------------------------------------------------------------


@pytest.mark.long
def test_untrusted_certificate_is_rejected(
    harness: WorkerHarness,
    tls: Endpoint,
    unrelated_ca: Certificates,
    capsys: pytest.CaptureFixture[str],
) -> None:
    harness.add_queue(QUEUE, CONNECTION=tls.url(authority=unrelated_ca.authority))

    results = [
        run_cli("stats", "--queue", QUEUE),
        run_cli("doctor", QUEUE),
        run_cli("watch", "--count", 1, "--queue", QUEUE),
    ]
    call_command("check", "--deploy", "--fail-level", "CRITICAL")
    check_output = capsys.readouterr()
    with pytest.raises(ServerUnavailable) as exc_info:
        harness.publish("note", queue=QUEUE)

    assert [result.code for result in results] == [3, 3, 3]
    outputs = [
        results[0].error,
        results[1].stdout,
        results[2].error,
        check_output.err,
        str(exc_info.value),
    ]
    for text in outputs:
        assert "certificate verify failed" in text
        assert_no_password(text)
    assert str(exc_info.value).endswith("nothing was stored")


def test_worker_retries_after_certificate_error(
    harness: WorkerHarness, tls: Endpoint, unrelated_ca: Certificates
) -> None:
    harness.add_queue(QUEUE, CONNECTION=tls.url(authority=unrelated_ca.authority))
    worker = harness.start_worker("--verbosity", 3, queues=[QUEUE])

    worker.wait_for_logged("trying again")
    worker.signal()

    assert worker.wait() == 0
    worker.wait_for_logged("certificate verify failed")
    assert_no_password(worker.printed + worker.log)


async def test_async_api_rejects_untrusted_certificate(
    harness: WorkerHarness, tls: Endpoint, unrelated_ca: Certificates
) -> None:
    harness.add_queue(QUEUE, CONNECTION=tls.url(authority=unrelated_ca.authority))

    with pytest.raises(ServerUnavailable, match="certificate verify failed") as exc_info:
        await apublish("note", {}, group="async", queue=QUEUE, on_commit=False)

    assert str(exc_info.value).endswith("nothing was stored")
    assert_no_password(str(exc_info.value))
    await get_async_transport(QUEUE).close()


@pytest.mark.long
@pytest.mark.parametrize("kind", endpoint_kinds())
async def test_hostname_mismatch_is_rejected(
    harness: WorkerHarness, tmp_path: Path, kind: str
) -> None:
    other_host = Certificates(tmp_path / "elsewhere", "elsewhere.invalid")
    with endpoint(kind, tmp_path / "tls", other_host) as tls_endpoint:
        harness.add_queue(QUEUE, CONNECTION=tls_endpoint.url())

        with pytest.raises(ServerUnavailable, match=HOSTNAME_MISMATCH):
            harness.publish("note", queue=QUEUE)
        with pytest.raises(ServerUnavailable, match=HOSTNAME_MISMATCH):
            await apublish("note", {}, group="async", queue=QUEUE, on_commit=False)
        await get_async_transport(QUEUE).close()


@pytest.mark.long
def test_connection_error_omits_password(harness: WorkerHarness, tls: Endpoint) -> None:
    for url, expected in [
        # Without TLS.
        (tls.url().replace("rediss://", "redis://").split("?")[0], "Redis is not available"),
        (tls.url(authority=Path("/nowhere/authority.pem")), "No such file or directory"),
    ]:
        harness.add_queue(QUEUE, CONNECTION=url)

        result = run_cli("stats", "--queue", QUEUE)

        assert result.code == 3
        assert expected in result.error
        assert_no_password(result.error)
    assert location(QUEUE) == f"rediss://127.0.0.1:{tls.port}/0"


# A URL with the wrong scheme ------------------------------------------------------------------


def test_doctor_suggests_tls_for_a_tls_port(harness: WorkerHarness, tls: Endpoint) -> None:
    for suffix in ("", "+cluster"):
        harness.add_queue(QUEUE, CONNECTION=f"redis{suffix}://127.0.0.1:{tls.port}")

        assert f"use rediss{suffix}://" in get_doctor_hint()


def test_doctor_suggests_no_tls_for_a_plain_port(
    harness: WorkerHarness, default_server: Server
) -> None:
    harness.add_queue(QUEUE, CONNECTION=default_server.url.replace("redis://", "rediss://"))

    assert "use redis://" in get_doctor_hint()


def test_doctor_suggests_no_scheme_for_other_errors(
    harness: WorkerHarness, tls: Endpoint, unrelated_ca: Certificates, tmp_path: Path
) -> None:
    closed_port = free_port()
    for url in (
        tls.url(authority=unrelated_ca.authority),
        tls.url().replace("sesame", "wrong"),
        f"redis://127.0.0.1:{closed_port}",
        f"rediss://127.0.0.1:{closed_port}",
        f"unix://{tmp_path}/missing",
    ):
        harness.add_queue(QUEUE, CONNECTION=url)

        assert "If the port" not in get_doctor_hint(), url


@pytest.mark.parametrize("connection", ["unix:///socket", "embedded:///data", "mysite.get_client"])
def test_only_tcp_urls_get_a_scheme_hint(connection: str) -> None:
    error = redis.ConnectionError("Connection closed by server.")
    error.add_note(NOTHING_SENT)

    assert get_scheme_hint("redis://host", error)
    assert not get_scheme_hint(connection, error)


def test_established_connection_gets_no_scheme_hint() -> None:
    error = redis.ConnectionError("Connection closed by server.")

    assert not get_scheme_hint("redis://host", error)


def get_doctor_hint() -> str:
    """Return the hint that `doctor` gives for a queue that it can't read."""
    result = run_cli("doctor", QUEUE, "--json")
    assert result.code == 3
    assert_no_password(result.stdout)
    [problem] = result.document["queues"][0]["server"]
    assert problem["id"] == "unavailable"
    return str(problem["hint"])


def assert_no_password(text: str) -> None:
    """Assert that the password doesn't appear in the text, URL-encoded or not."""
    assert "sesame" not in text

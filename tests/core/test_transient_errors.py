"""Tests for recognizing transient errors."""

from __future__ import annotations

import asyncio
import errno
import smtplib
import socket
import sqlite3
import ssl
import urllib.error

import django.db
import psycopg
import pytest
import redis

from groupqueue.core.transient_errors import is_outage
from groupqueue.exceptions import ServerUnavailable
from support.servers import free_port
from tests.table_rows import row


def fake_error(path: str, *bases: type[BaseException]) -> BaseException:
    """Create an exception that appears to come from a package that isn't installed."""
    module, _, name = path.rpartition(".")
    return type(name, bases or (Exception,), {"__module__": module})()


class PartnerUnavailable(Exception):
    """A project-specific exception."""


def test_network_errors_are_transient() -> None:
    requests_error = type(fake_error("requests.exceptions.RequestException", OSError))
    for error in (
        ConnectionRefusedError(),
        TimeoutError(),
        OSError(errno.EHOSTUNREACH, "No route to host"),
        socket.gaierror(),
        ssl.SSLCertVerificationError(),
        smtplib.SMTPServerDisconnected(),
        urllib.error.URLError("refused"),
        django.db.OperationalError(),
        django.db.InterfaceError(),
        psycopg.errors.AdminShutdown(),
        sqlite3.OperationalError(),
        asyncio.IncompleteReadError(b"", 1),
        redis.ConnectionError(),
        redis.ReadOnlyError(),
        ServerUnavailable(),
        fake_error("requests.exceptions.ConnectionError", requests_error),
        fake_error("httpx.ConnectError", type(fake_error("httpx.NetworkError"))),
        fake_error("aiohttp.http_exceptions.ContentLengthError"),
        fake_error("httpx2.RemoteProtocolError"),
        fake_error("pymongo.errors.ConnectionFailure"),
        fake_error("urllib3.exceptions.MaxRetryError"),
        fake_error("paramiko.ssh_exception.NoValidConnectionsError", OSError),
        fake_error("botocore.exceptions.HTTPClientError"),
        ExceptionGroup("tasks", [TimeoutError(), ConnectionResetError()]),
    ):
        with row(error):
            assert is_outage(error)


def test_application_errors_are_not_transient() -> None:
    http_error = urllib.error.HTTPError("http://a", 500, "broken", {}, None)  # type: ignore[arg-type]
    http_error.close()
    retried_responses = fake_error("urllib3.exceptions.MaxRetryError")
    vars(retried_responses)["reason"] = fake_error("urllib3.exceptions.ResponseError")
    pika_error = type(fake_error("pika.exceptions.AMQPConnectionError"))
    for error in (
        ValueError(),
        FileNotFoundError(),
        PermissionError(),
        OSError("Multiple exceptions: [Errno 13] denied, [Errno 24] too many files"),
        http_error,
        retried_responses,
        fake_error("pika.exceptions.ProbableAuthenticationError", pika_error),
        django.db.IntegrityError(),
        django.db.ProgrammingError(),
        redis.ResponseError(),
        fake_error("httpx.UnsupportedProtocol"),
        ExceptionGroup("tasks", [TimeoutError(), ValueError()]),
        PartnerUnavailable(),
    ):
        with row(error):
            assert not is_outage(error)


def test_refusal_by_each_address_of_a_host_is_transient(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = [
        (socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", free_port())) for _ in range(2)
    ]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: addresses)

    with pytest.raises(OSError, match=r"Multiple exceptions|refused") as raised:
        asyncio.run(asyncio.open_connection("payments.test", 443))

    assert is_outage(raised.value)


def test_error_with_transient_cause_is_transient() -> None:
    transient = PartnerUnavailable()
    transient.__cause__ = ConnectionRefusedError()
    permanent = PartnerUnavailable()
    permanent.__cause__, permanent.__context__ = ValueError(), TimeoutError()

    assert is_outage(transient)
    assert not is_outage(permanent)


def test_extra_exception_classes_are_treated_as_transient() -> None:
    assert is_outage(PartnerUnavailable(), (PartnerUnavailable,))
    assert not is_outage(ValueError(), (PartnerUnavailable,))


def test_circular_causes_are_followed_once() -> None:
    first, second = ValueError(), KeyError()
    first.__cause__, second.__cause__ = second, first
    assert not is_outage(first)

    second.__cause__ = ExceptionGroup("tasks", [first, TimeoutError()])
    assert is_outage(first)


def test_sqlstate_decides_for_both_postgresql_drivers() -> None:
    for attribute in ("sqlstate", "pgcode"):
        for base in (django.db.OperationalError, django.db.InternalError):
            for code, expected in (("54000", False), ("25P03", True), ("08P01", True)):
                with row(attribute, base, code):
                    assert is_outage(type("Error", (base,), {attribute: code})()) is expected


def test_unknown_operational_errors_are_transient() -> None:
    assert is_outage(django.db.OperationalError(9999, "a new MySQL error"))
    assert is_outage(type("Error", (django.db.OperationalError,), {"sqlstate": "ZZ000"})())

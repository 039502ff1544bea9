"""Which errors are trouble outside?"""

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
import redis

from groupqueue.core.transient_errors import is_outage
from groupqueue.exceptions import ServerUnavailable
from tests.table_rows import row


def imitation(path: str, *bases: type[BaseException]) -> BaseException:
    """Return an error as a library that is not installed would raise it."""
    module, _, name = path.rpartition(".")
    return type(name, bases or (Exception,), {"__module__": module})()


class PartnerAway(Exception):
    """An error of the project's own."""


def test_connections_names_certificates_and_timeouts_are_trouble_outside() -> None:
    requests_error = type(imitation("requests.exceptions.RequestException", OSError))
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
        imitation("requests.exceptions.ConnectionError", requests_error),
        imitation("httpx.ConnectError", type(imitation("httpx.NetworkError"))),
        imitation("urllib3.exceptions.MaxRetryError"),
        imitation("botocore.exceptions.HTTPClientError"),
        ExceptionGroup("tasks", [TimeoutError(), ConnectionResetError()]),
    ):
        with row(error):
            assert is_outage(error)


def test_answers_and_faults_of_the_project_are_not() -> None:
    answer = urllib.error.HTTPError("http://a", 500, "broken", {}, None)  # type: ignore[arg-type]
    answer.close()
    for error in (
        ValueError(),
        FileNotFoundError(),
        PermissionError(),
        answer,
        django.db.IntegrityError(),
        django.db.ProgrammingError(),
        redis.ResponseError(),
        imitation("httpx.UnsupportedProtocol"),
        ExceptionGroup("tasks", [TimeoutError(), ValueError()]),
        PartnerAway(),
    ):
        with row(error):
            assert not is_outage(error)


def test_an_error_that_was_raised_from_one_is_another() -> None:
    away = PartnerAway()
    away.__cause__ = ConnectionRefusedError()
    broken = PartnerAway()
    broken.__cause__, broken.__context__ = ValueError(), TimeoutError()

    assert is_outage(away)
    assert not is_outage(broken)


def test_a_project_adds_classes() -> None:
    assert is_outage(PartnerAway(), (PartnerAway,))
    assert not is_outage(ValueError(), (PartnerAway,))

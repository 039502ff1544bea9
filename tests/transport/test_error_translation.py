"""Tests for translating redis-py errors."""

from __future__ import annotations

from redis import exceptions as driver

from groupqueue.exceptions import (
    ServerOutOfMemory,
    ServerRefused,
    ServerUnavailable,
    WrongKeyType,
)
from groupqueue.transport.error_translation import (
    DRIVER_ERRORS,
    CommandNotExecuted,
    as_publish_error,
    combine_errors,
    rejected_retry_error,
    translate_error,
)

UNAVAILABLE = [
    driver.ConnectionError("Connection refused"),
    driver.TimeoutError("Timeout reading from socket"),
    driver.MaxConnectionsError("Too many connections"),
    ConnectionResetError("reset by peer"),
    TimeoutError("timed out"),
    OSError("no route to host"),
]
# These errors guarantee that the command was not executed.
NOT_READY = [
    driver.BusyLoadingError("Redis is loading the dataset in memory"),
    driver.ReadOnlyError("You can't write against a read only replica."),
    driver.ClusterDownError("CLUSTERDOWN The cluster is down"),
    driver.MasterDownError("Link with MASTER is down"),
    driver.TryAgainError("TRYAGAIN Multiple keys request during rehashing of slot"),
    driver.ResponseError("BUSY Redis is busy running a script."),
    driver.ResponseError("MISCONF Redis is configured to save RDB snapshots"),
    driver.ResponseError("NOREPLICAS Not enough good replicas to write."),
    driver.ResponseError("UNBLOCKED force unblock from blocking operation"),
]
REFUSED = [
    driver.AuthenticationError("invalid username-password pair"),
    driver.AuthorizationError("no"),
    driver.NoPermissionError("this user has no permissions to run the 'evalsha' command"),
    driver.ResponseError("unknown command 'EVALSHA'"),
    driver.DataError("Invalid input"),
    # Mistaking these for a full server would evict results.
    driver.ResponseError("max requests limit exceeded. Limit: 500000, Usage: 500000"),
    driver.NoPermissionError("User SHOWROOM has no permissions to run the 'set' command"),
]
OUT_OF_MEMORY = [
    driver.OutOfMemoryError("command not allowed when used memory > 'maxmemory'."),
    driver.ResponseError("OOM command not allowed when used memory > 'maxmemory'."),
]
WRONG_TYPE = [
    driver.ResponseError("WRONGKEY gq:{default:0}:prio is a string"),
    # The key name must not be mistaken for an OOM error.
    driver.ResponseError("WRONGKEY gq:{OOM :0}:prio is a string"),
    driver.ResponseError("WRONGTYPE Operation against a key holding the wrong kind of value"),
]


def test_translated_driver_errors_have_the_right_type_and_keep_their_message():
    for errors, expected in (
        (UNAVAILABLE, ServerUnavailable),
        (NOT_READY, CommandNotExecuted),
        (REFUSED, ServerRefused),
        (OUT_OF_MEMORY, ServerOutOfMemory),
        (WRONG_TYPE, WrongKeyType),
    ):
        for error in errors:
            translated = translate_error(error)
            assert (type(translated), str(error) in str(translated)) == (expected, True), error
            assert isinstance(error, DRIVER_ERRORS)


def test_permission_error_mentions_acl_rules():
    for message in [
        "this user has no permissions to run the 'evalsha' command",
        "The user executing the script can't run this command or subcommand script: 1c97d",
        "ACL failure in script: User shop has no permissions to run the 'xadd' command",
    ]:
        error_class = (
            driver.NoPermissionError if message.startswith("this") else driver.ResponseError
        )
        assert "ACL rules" in str(translate_error(error_class(message)))


def test_error_says_nothing_was_stored_only_if_the_server_was_never_reached():
    lost, refused = (
        ServerUnavailable("the reply was lost"),
        CommandNotExecuted("connection refused"),
    )

    not_stored = as_publish_error(combine_errors(refused, refused))
    unknown = [
        combine_errors(lost, refused),
        combine_errors(refused, lost),
        combine_errors(lost, lost),
    ]

    assert str(not_stored) == "connection refused; nothing was stored"
    for error in map(as_publish_error, unknown):
        assert str(error).endswith("; it is not known whether the messages were stored")
    assert str(unknown[0]) == "connection refused"


def test_outcome_is_unknown_if_a_reply_is_lost_and_the_resent_request_is_rejected():
    lost, refused = (
        ServerUnavailable("the reply was lost"),
        CommandNotExecuted("connection refused"),
    )
    rejection = ServerOutOfMemory("maxmemory")

    assert rejected_retry_error(refused, rejection) is rejection
    unknown = rejected_retry_error(lost, rejection)
    assert type(unknown) is ServerUnavailable
    assert "maxmemory" in str(unknown)
    assert unknown.__cause__ is rejection

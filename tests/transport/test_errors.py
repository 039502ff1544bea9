"""Does each of the driver's errors become the one of ours that says what to do?"""

from __future__ import annotations

from redis import exceptions as driver

from groupqueue.exceptions import (
    ServerOutOfMemory,
    ServerRefused,
    ServerUnavailable,
    WrongKeyType,
)
from groupqueue.transport.errors import (
    ANY,
    NotReached,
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
# The server's answer says that it has done nothing.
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
]
OUT_OF_MEMORY = [
    driver.OutOfMemoryError("command not allowed when used memory > 'maxmemory'."),
    driver.ResponseError("OOM command not allowed when used memory > 'maxmemory'."),
]
WRONG_TYPE = [
    driver.ResponseError("WRONGKEY gq:{default:0}:prio is a string"),
    # A key that looks like another error does not mislead.
    driver.ResponseError("WRONGKEY gq:{OOM :0}:prio is a string"),
    driver.ResponseError("WRONGTYPE Operation against a key holding the wrong kind of value"),
]


def test_an_error_of_the_driver_becomes_ours_and_keeps_its_text():
    for errors, expected in (
        (UNAVAILABLE, ServerUnavailable),
        (NOT_READY, NotReached),
        (REFUSED, ServerRefused),
        (OUT_OF_MEMORY, ServerOutOfMemory),
        (WRONG_TYPE, WrongKeyType),
    ):
        for error in errors:
            ours = translate_error(error)
            assert (type(ours), str(error) in str(ours)) == (expected, True), error
            assert isinstance(error, ANY)


def test_a_user_without_a_permission_is_sent_to_its_rules():
    for said in [
        "this user has no permissions to run the 'evalsha' command",
        "The user executing the script can't run this command or subcommand script: 1c97d",
        "ACL failure in script: User shop has no permissions to run the 'xadd' command",
    ]:
        kind = driver.NoPermissionError if said.startswith("this") else driver.ResponseError
        assert "the Redis user may not do this; see its ACL rules" in str(
            translate_error(kind(said))
        )


def test_a_publish_is_only_undone_for_sure_when_no_attempt_can_have_arrived():
    lost, refused = ServerUnavailable("the reply was lost"), NotReached("no server there")

    undone = as_publish_error(combine_errors(refused, refused))
    unknown = [
        combine_errors(lost, refused),
        combine_errors(refused, lost),
        combine_errors(lost, lost),
    ]

    assert str(undone) == "no server there; nothing was stored"
    for error in map(as_publish_error, unknown):
        assert str(error).endswith("; it is not known whether the messages were stored")
    assert str(unknown[0]) == "no server there"


def test_a_refused_repetition_says_nothing_of_a_call_that_was_not_answered():
    lost, refused = ServerUnavailable("the reply was lost"), NotReached("no server there")
    refusal = ServerOutOfMemory("maxmemory")

    assert rejected_retry_error(refused, refusal) is refusal
    unknown = rejected_retry_error(lost, refusal)
    assert type(unknown) is ServerUnavailable
    assert str(unknown) == "no answer, and then a refusal of the same call (maxmemory)"
    assert unknown.__cause__ is refusal

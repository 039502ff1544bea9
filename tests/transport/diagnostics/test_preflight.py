"""Is a server that could lose messages found out before it does?"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import fakeredis
import pytest
import redis

from groupqueue.exceptions import ServerRefused, ServerUnavailable
from groupqueue.transport.diagnostics import doctor
from groupqueue.transport.diagnostics.acl import COMMANDS, EXAMPLES, denied_commands
from groupqueue.transport.diagnostics.preflight import Finding, check_queue, check_transport
from groupqueue.transport.redis import RedisTransport
from tests.servers import Kind, Server, available_kinds, free_port, start_server
from tests.transport import lua_files
from tests.transport.shards import row


def found(url: str) -> list[Finding]:
    """Return what is found of a server by the user that a URL names."""
    transport = RedisTransport(redis.Redis.from_url(url), "gq:{default:0}")
    try:
        return check_transport(transport)
    finally:
        transport.close()


def test_failure_26_an_eviction_policy_is_found(spare_server: Server, raw_client: redis.Redis):
    assert found(spare_server.url) == []

    for policy in ("allkeys-lru", "volatile-ttl", "allkeys-random"):
        raw_client.config_set("maxmemory-policy", policy)
        [finding] = found(spare_server.url)
        assert (finding.id, finding.level) == ("eviction", "error")
        assert policy in finding.text
        assert finding.hint.endswith(".")
        # What would go is another matter where only keys that expire are evicted.
        assert ("leases" in finding.text) == policy.startswith("volatile-")
        assert "parameter group" in finding.hint


def test_failure_27_missing_persistence_is_found(spare_server: Server, raw_client: redis.Redis):
    raw_client.config_set("appendonly", "no")

    [finding] = found(spare_server.url)

    assert (finding.id, finding.level) == ("no-append-only-file", "warning")
    assert "loses what was published and settled since the last snapshot" in finding.text
    assert "or everything where it makes none" in finding.text
    assert finding.hint.endswith(".")


def test_a_replica_is_found(spare_server: Server, raw_client: redis.Redis):
    raw_client.replicaof("127.0.0.1", str(free_port()))

    assert [finding.id for finding in found(spare_server.url)] == ["replica"]


def test_a_server_that_does_not_answer_or_wants_a_password_is_an_error(
    settings: Any, spare_server: Server, raw_client: redis.Redis
):
    raw_client.config_set("requirepass", "secret")
    for url, error in (
        (f"redis://127.0.0.1:{free_port()}/0", ServerUnavailable),
        (spare_server.url, ServerRefused),
    ):
        settings.GROUPQUEUE = {"default": {"CONNECTION": url}}
        with pytest.raises(error):
            check_queue("default")


class Telling:
    """A transport whose server tells this in its INFO, and lets the user do all."""

    prefix = "gq:{default:0}"
    cluster, confirm = None, 0

    def __init__(self, told: dict[str, object]) -> None:
        self.connection_options: dict[str, object] = {}
        self._told = told

    def client_of(self, _prefix: str) -> Telling:
        """Be the client, too."""
        return self

    def eval(self, *_arguments: object) -> list[bytes]:
        """Refuse nothing."""
        return []

    def info(self) -> dict[str, object]:
        """Answer INFO."""
        return self._told


def test_an_old_server_is_found_by_its_version():
    for redis_version, valkey_version, is_old in (
        ("6.2.14", "", True),
        ("7.0.0", "", False),
        ("10.1", "", False),
        ("7.2.4", "7.2.5", False),
        ("7.2.4", "7.1.0", True),
    ):
        told = {"aof_enabled": 1, "role": "master", "maxmemory_policy": "noeviction"}
        told["redis_version"] = redis_version
        if valkey_version:
            told["valkey_version"] = valkey_version
        expected = ["old-server"] * is_old
        assert [finding.id for finding in check_transport(Telling(told))] == expected, told


def test_what_info_leaves_out_is_not_known_and_nothing_is_made_of_it():
    told = {"redis_version": "7.2.4", "role": "master", "aof_enabled": 1}
    for left_out, said in (
        (["maxmemory_policy"], "the server's eviction policy cannot be told: INFO leaves that out"),
        (
            ["aof_enabled", "role"],
            "the server's eviction policy, persistence and role cannot be told",
        ),
    ):
        told = {name: value for name, value in told.items() if name not in left_out}
        [finding] = check_transport(Telling(told))
        assert (finding.id, finding.level) == ("not-known", "warning")
        assert said in finding.text
        assert finding.hint.startswith("See for yourself that maxmemory-policy is noeviction")


def test_a_server_that_does_not_let_info_be_asked_is_served_all_the_same(
    spare_server: Server, raw_client: redis.Redis, tmp_path: Path
):
    raw_client.config_set("maxmemory-policy", "allkeys-lru")
    [finding] = found_for(spare_server, raw_client, "~gq:* +@all -info")
    assert (finding.id, finding.level) == ("not-known", "warning")
    assert "the server's version, eviction policy, persistence and role cannot be" in finding.text
    assert "Let it be asked: ACL SETUSER app ~gq:* +info." in finding.hint

    renamed = ("--rename-command", "INFO", "")
    server = start_server(spare_server.kind, tmp_path / "renaming", extra_args=renamed)
    try:
        [finding] = found(server.url)
        transport = RedisTransport(redis.Redis.from_url(server.url), "gq:{default:0}")
        assert [finding.id for finding in doctor.check_transport(transport)] == ["not-known"]
        transport.close()
    finally:
        server.stop()
    assert "unknown command" in finding.text
    assert finding.hint.startswith("See for yourself")


# Permissions ----------------------------------------------------------------------------------


def found_for(
    server: Server, raw_client: redis.Redis, rules: str, database: int = 0
) -> list[Finding]:
    """Return what is found by a user with these ACL rules."""
    raw_client.execute_command("ACL", "SETUSER", "app", "reset", "on", ">pass", *rules.split())
    return found(f"redis://app:pass@127.0.0.1:{server.port}/{database}")


def permitting(finding: Finding) -> str:
    """Return the rules that the hint proposes."""
    rules = re.match(r"Let it: ACL SETUSER app (.*?)\. ", finding.hint)
    assert rules is not None
    return rules[1]


def test_failure_24_each_missing_permission_is_found_by_name_and_its_hint_is_the_remedy(
    spare_server: Server, raw_client: redis.Redis
):
    raw_client.execute_command("ACL", "LOG", "RESET")
    for command in set(COMMANDS) - {"eval", "info", "ping"}:
        rules = f"~gq:* +@all -{command}"

        [finding] = found_for(spare_server, raw_client, rules)

        assert (finding.id, finding.level) == ("permissions", "error")
        assert f"may not send {command} for the keys gq:{{default:0}}:*" in finding.text
        assert found_for(spare_server, raw_client, f"{rules} {permitting(finding)}") == []

    # So are keys that the user may not touch.
    rules = "~gq:{default:0} ~gq:{other:0}:* +@all"
    [finding] = found_for(spare_server, raw_client, rules)
    assert "xadd" in finding.text
    assert found_for(spare_server, raw_client, f"{rules} {permitting(finding)}") == []

    # Asking writes nothing and is no breach.
    assert raw_client.dbsize() == 0
    assert raw_client.acl_log() == []


def test_ping_is_needed_for_health_checks_alone(spare_server: Server, raw_client: redis.Redis):
    rules = "~gq:* +@all -ping"
    assert found_for(spare_server, raw_client, rules) == []

    url = f"redis://app:pass@127.0.0.1:{spare_server.port}/0?health_check_interval=30"
    [finding] = found(url)

    assert "may not send ping for" in finding.text
    assert permitting(finding) == "~gq:* +ping"


def test_a_user_who_may_not_even_ask_is_told_everything_that_it_takes(
    spare_server: Server, raw_client: redis.Redis
):
    for rules in ("~gq:* +@all -eval", "~gq:* +@all -select", "~other:* +@all", "%R~gq:* +@all"):
        with row(rules):
            [finding] = found_for(spare_server, raw_client, rules, 3)

            assert finding.id == "permissions"
            assert re.search("eval|select|key", finding.text)
            assert found_for(spare_server, raw_client, f"-@all {permitting(finding)}", 3) == []


@pytest.mark.parametrize("kind", available_kinds())
def test_a_command_that_the_server_has_under_another_name_is_found(kind: Kind, tmp_path: Path):
    renamed = ("--rename-command", "ZADD", "zadd-of-our-own")
    server = start_server(kind, tmp_path / "renaming", extra_args=renamed)
    try:
        [finding] = found(server.url)
    finally:
        server.stop()

    assert "may not send zadd for" in finding.text


def test_fakeredis_cannot_be_asked_and_has_no_users():
    transport = RedisTransport(fakeredis.FakeRedis(), "gq:{default:0}")

    assert denied_commands(transport) == []


def test_permission_is_asked_for_every_command_of_the_scripts_by_a_complete_example(
    redis_client: redis.Redis,
):
    known = redis_client.command()
    code = "\n".join(map(lua_files.read_code, lua_files.parts()))
    sent = {word.lower() for word in re.findall(r'"([A-Z]+)"', code)} & set(known)
    assert set(COMMANDS) == sent | {"blpop", "eval", "evalsha", "info", "ping"}
    assert len(COMMANDS) == len(set(COMMANDS))

    for example in EXAMPLES:
        name, *arguments = example.split()
        facts = known[name.lower()]
        arity, words = facts["arity"], 1 + len(arguments)
        has_key = facts["first_key_pos"] > 0 or "movablekeys" in facts["flags"]

        assert words == arity if arity > 0 else words >= -arity, example
        assert has_key == ("KEY" in arguments), example

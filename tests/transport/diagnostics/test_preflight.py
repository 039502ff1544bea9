"""Tests for the preflight checks of a server's configuration and permissions."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import fakeredis
import pytest
import redis

from groupqueue.exceptions import ServerRefused, ServerUnavailable
from groupqueue.transport.diagnostics import doctor, preflight
from groupqueue.transport.diagnostics.acl import COMMANDS, EXAMPLES, denied_commands
from groupqueue.transport.diagnostics.preflight import Finding, check_queue, check_transport
from groupqueue.transport.redis import RedisTransport
from support.servers import Kind, Server, available_kinds, free_port, start_server
from tests.transport import lua_files
from tests.transport.shards import row


def run_checks(url: str) -> list[Finding]:
    """Return the findings for the server and user in `url`."""
    transport = RedisTransport(redis.Redis.from_url(url), "gq:{default:0}")
    try:
        return check_transport(transport)
    finally:
        transport.close()


@pytest.mark.failure_mode(row=26)
def test_eviction_policy_is_reported(spare_server: Server, raw_client: redis.Redis):
    assert run_checks(spare_server.url) == []

    for policy in ("allkeys-lru", "volatile-ttl", "allkeys-random"):
        raw_client.config_set("maxmemory-policy", policy)
        [finding] = run_checks(spare_server.url)
        assert (finding.id, finding.level) == ("eviction", "error")
        assert policy in finding.text
        # The volatile policies evict leases rather than messages.
        assert ("leases" in finding.text) == policy.startswith("volatile-")
        assert "parameter group" in finding.hint


@pytest.mark.failure_mode(row=27)
def test_missing_persistence_is_reported(spare_server: Server, raw_client: redis.Redis):
    raw_client.config_set("appendonly", "no")

    [finding] = run_checks(spare_server.url)

    assert (finding.id, finding.level) == ("no-append-only-file", "warning")
    assert "appendonly" in finding.hint
    assert "ElastiCache" in finding.hint
    assert "DURABLE" in finding.hint


@pytest.mark.parametrize("check_queue", [preflight.check_queue, doctor.check_queue])
def test_durable_queue_needs_no_persistence(
    spare_server: Server, raw_client: redis.Redis, settings, check_queue
):
    raw_client.config_set("appendonly", "no")
    plain = {"CONNECTION": spare_server.url, "OUTBOX": True}
    settings.GROUPQUEUE = {"default": plain, "durable": plain | {"DURABLE": True}}

    assert [finding.id for finding in check_queue("default")] == ["no-append-only-file"]
    assert check_queue("durable") == []


def test_replica_is_reported(spare_server: Server, raw_client: redis.Redis):
    raw_client.replicaof("127.0.0.1", str(free_port()))

    assert [finding.id for finding in run_checks(spare_server.url)] == ["replica"]


def test_check_raises_error_if_server_is_unreachable_or_password_is_missing(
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


class StubTransport:
    """A transport with a canned INFO reply and no ACL restrictions."""

    prefix = "gq:{default:0}"
    cluster, confirm = None, 0

    def __init__(self, info: dict[str, object]) -> None:
        self.connection_options: dict[str, object] = {}
        self._info = info

    def client_of(self, _prefix: str) -> StubTransport:
        """Return this object, which also acts as the Redis client."""
        return self

    def eval(self, *_arguments: object) -> list[bytes]:
        """Report no denied commands."""
        return []

    def info(self) -> dict[str, object]:
        return self._info


def test_old_server_version_is_reported():
    for redis_version, valkey_version, is_old in (
        ("6.2.14", "", True),
        ("7.0.0", "", False),
        ("10.1", "", False),
        ("7.2.4", "7.2.5", False),
        ("7.2.4", "7.1.0", True),
    ):
        info = {"aof_enabled": 1, "role": "master", "maxmemory_policy": "noeviction"}
        info["redis_version"] = redis_version
        if valkey_version:
            info["valkey_version"] = valkey_version
        expected = ["old-server"] * is_old
        assert [finding.id for finding in check_transport(StubTransport(info))] == expected, info


def test_missing_info_fields_cause_warning():
    info = {"redis_version": "7.2.4", "role": "master", "aof_enabled": 1}
    for missing, expected in (
        (["maxmemory_policy"], "eviction policy:"),
        (["aof_enabled", "role"], "eviction policy, persistence and role:"),
    ):
        info = {name: value for name, value in info.items() if name not in missing}
        [finding] = check_transport(StubTransport(info))
        assert (finding.id, finding.level) == ("not-known", "warning")
        assert expected in finding.text
        assert "noeviction" in finding.hint


def test_disabled_info_command_causes_warning(
    spare_server: Server, raw_client: redis.Redis, tmp_path: Path
):
    raw_client.config_set("maxmemory-policy", "allkeys-lru")
    [finding] = check_with_acl(spare_server, raw_client, "~gq:* +@all -info")
    assert (finding.id, finding.level) == ("not-known", "warning")
    assert "version, eviction policy, persistence and role" in finding.text
    assert "ACL SETUSER app +info." in finding.hint

    renamed = ("--rename-command", "INFO", "")
    server = start_server(spare_server.kind, tmp_path / "renaming", extra_args=renamed)
    try:
        [finding] = run_checks(server.url)
        transport = RedisTransport(redis.Redis.from_url(server.url), "gq:{default:0}")
        assert [finding.id for finding in doctor.check_transport(transport)] == ["not-known"]
        transport.close()
    finally:
        server.stop()
    assert "unknown command" in finding.text
    assert "ACL SETUSER" not in finding.hint


# Permissions ----------------------------------------------------------------------------------


def check_with_acl(
    server: Server, raw_client: redis.Redis, rules: str, database: int = 0
) -> list[Finding]:
    """Return the findings for a user with these ACL rules."""
    raw_client.execute_command("ACL", "SETUSER", "app", "reset", "on", ">pass", *rules.split())
    return run_checks(f"redis://app:pass@127.0.0.1:{server.port}/{database}")


def suggested_rules(finding: Finding) -> str:
    """Return the ACL rules suggested in a finding's hint."""
    rules = re.search(r"ACL SETUSER app (.*?)\. ", finding.hint)
    assert rules is not None
    return rules[1]


@pytest.mark.failure_mode(row=24)
def test_missing_permission_is_reported_with_acl_rules_that_grant_it(
    spare_server: Server, raw_client: redis.Redis
):
    raw_client.execute_command("ACL", "LOG", "RESET")
    for command in set(COMMANDS) - {"eval", "info", "ping"}:
        rules = f"~gq:* +@all -{command}"

        [finding] = check_with_acl(spare_server, raw_client, rules)

        assert (finding.id, finding.level) == ("permissions", "error")
        assert f"run {command} on the keys gq:{{default:0}}:*" in finding.text
        assert check_with_acl(spare_server, raw_client, f"{rules} {suggested_rules(finding)}") == []

    # Missing key permissions are reported too.
    rules = "~gq:{default:0} ~gq:{other:0}:* +@all"
    [finding] = check_with_acl(spare_server, raw_client, rules)
    assert "xadd" in finding.text
    assert check_with_acl(spare_server, raw_client, f"{rules} {suggested_rules(finding)}") == []

    # The check writes no keys and triggers no ACL violations.
    assert raw_client.dbsize() == 0
    assert raw_client.acl_log() == []


def test_ping_permission_is_required_only_if_health_checks_are_enabled(
    spare_server: Server, raw_client: redis.Redis
):
    rules = "~gq:* +@all -ping"
    assert check_with_acl(spare_server, raw_client, rules) == []

    url = f"redis://app:pass@127.0.0.1:{spare_server.port}/0?health_check_interval=30"
    [finding] = run_checks(url)

    assert "run ping on" in finding.text
    assert suggested_rules(finding) == "+ping"


def test_full_acl_rule_is_suggested_if_the_permission_check_itself_is_denied(
    spare_server: Server, raw_client: redis.Redis
):
    for rules in ("~gq:* +@all -eval", "~gq:* +@all -select", "~other:* +@all", "%R~gq:* +@all"):
        with row(rules):
            [finding] = check_with_acl(spare_server, raw_client, rules, 3)

            assert finding.id == "permissions"
            assert re.search("eval|select|key", finding.text)
            assert (
                check_with_acl(spare_server, raw_client, f"-@all {suggested_rules(finding)}", 3)
                == []
            )


@pytest.mark.parametrize("kind", available_kinds())
def test_renamed_command_is_reported(kind: Kind, tmp_path: Path):
    renamed = ("--rename-command", "ZADD", "renamed-zadd")
    server = start_server(kind, tmp_path / "renaming", extra_args=renamed)
    try:
        [finding] = run_checks(server.url)
    finally:
        server.stop()

    assert "run zadd on" in finding.text


def test_permission_check_passes_on_fakeredis():
    transport = RedisTransport(fakeredis.FakeRedis(), "gq:{default:0}")

    assert denied_commands(transport) == []


def test_permission_check_has_a_valid_example_of_every_command(
    redis_client: redis.Redis,
):
    known = redis_client.command()
    code = "\n".join(map(lua_files.read_code, lua_files.parts()))
    sent = {word.lower() for word in re.findall(r'"([A-Z]+)"', code)} & set(known)
    assert set(COMMANDS) == sent | {"blpop", "eval", "evalsha", "info", "ping"}
    assert len(COMMANDS) == len(set(COMMANDS))

    for example in EXAMPLES:
        name, *arguments = example.split()
        spec = known[name.lower()]
        arity, words = spec["arity"], 1 + len(arguments)
        has_key = spec["first_key_pos"] > 0 or "movablekeys" in spec["flags"]

        assert words == arity if arity > 0 else words >= -arity, example
        assert has_key == ("KEY" in arguments), example

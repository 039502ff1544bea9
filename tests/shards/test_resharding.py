"""Tests for resharding and its effect on running processes."""

from __future__ import annotations

import pytest
import redis

from groupqueue import get_queue, publish, publish_many
from groupqueue.core import calls, shard_router
from groupqueue.core.messages import Outgoing
from groupqueue.core.settlements import TaskSuccess
from groupqueue.exceptions import ServerUnavailable, WrongKeyType, WrongShards
from groupqueue.transport.connections import get_transport
from groupqueue.transport.scripts import exported
from tests.management.conftest import run_cli
from tests.shards.conftest import Configure, group_in_shard, payloads, reshard

pytestmark = pytest.mark.usefixtures("configure")
STAYING, MIGRATING = group_in_shard(0, 2), group_in_shard(1, 2)
FIRST, SECOND = "gq:{default:0}", "gq:{default:1}"


def claim(prefix: str):
    return get_transport().perform(calls.worker.claim(prefix, "worker", visibility_ms=60_000))


def test_allow_former_option_permits_resharding_before_the_setting_is_updated(
    configure: Configure,
) -> None:
    publish("t", 1, group=MIGRATING)

    assert "set SHARDS to 2" in run_cli("reshard", "--to", 2, "--allow-previous").stdout
    assert "still have SHARDS=1" in run_cli("reshard", "--to", 3, "--allow-previous").error
    publish("t", 2, group=MIGRATING)
    result = run_cli("reshard", "--to", 2, "--yes")

    assert (result.code, result.stderr) == (0, "")
    with pytest.raises(
        WrongShards, match="is 1 in this process, but the queue's shard count is 2: set it"
    ):
        publish("t", 3, group=STAYING)
    with pytest.raises(WrongShards, match=r"set SHARDS to 2"):
        get_transport().publish(STAYING, b"")
    configure(2)
    assert (payloads(MIGRATING), payloads(STAYING)) == ([1, 2], [])
    assert [action.action for action in get_queue().audit_log()] == ["reshard"] * 2


def test_reshard_fails_if_preconditions_are_not_met() -> None:
    assert "--yes" in run_cli("reshard", "--to", 2).error
    assert "from 1 to 256" in run_cli("reshard", "--to", 0, "--yes").error
    job = run_cli("redrive", "--all", "--background", "--json").document["job"]
    assert f"job {job}" in run_cli("reshard", "--to", 2, "--yes").error
    get_queue().stop_job(job)
    reshard(2, until="pack")
    assert "reshard --to 2" in run_cli("reshard", "--to", 3, "--yes").error


def test_resharding_waits_for_outdated_workers(
    default_client: redis.Redis,
) -> None:
    publish("t", 1, group=MIGRATING)
    for fields in ({}, {"shards": 1}):
        get_transport().perform(
            calls.worker.heartbeat(FIRST, "w", {"pid": 1, **fields}, retention_ms=60_000)
        )
        reshard(2, until="pause")
        assert default_client.llen(f"{FIRST}:q:{MIGRATING}") == 1
        assert default_client.hget(f"{FIRST}:meta", "schema") == b"2"

    default_client.hset(f"{FIRST}:worker:w", "shards", 2)
    reshard(2)

    assert default_client.llen(f"{SECOND}:q:{MIGRATING}") == 1


def test_leased_group_migrates_after_ack() -> None:
    publish_many([Outgoing("t", number, group=MIGRATING) for number in range(2)])
    lease, other = claim(FIRST), group_in_shard(1, 2, "other")
    publish("t", 1, group=other)

    reshard(2, until="pause")

    assert claim(SECOND).group == other
    assert get_transport().ack(lease) == 1
    assert claim(FIRST) is None
    reshard(2)
    assert payloads(MIGRATING) == [1]


def test_partially_migrated_group_accepts_messages_but_cannot_be_claimed(
    default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_router, "MAX_REJECTIONS", 2)
    ids = publish_many([Outgoing("t", number, group=MIGRATING) for number in range(2500)])
    reshard(2, until="pack")
    reshard(2, until="unpack")

    ids.append(publish("t", "later", group=MIGRATING))

    assert (claim(FIRST), claim(SECOND)) == (None, None)
    with pytest.raises(ServerUnavailable, match=r"being moved.*reshard --to 2"):
        get_queue().purge(MIGRATING)
    reshard(2)
    elements = default_client.lrange(f"{SECOND}:q:{MIGRATING}", 0, -1)
    assert [element[:32].decode() for element in elements] == ids


def test_group_accepts_messages_after_resharding_crashes_while_moving_it() -> None:
    publish("t", 1, group=MIGRATING)
    reshard(2, until="pack")

    publish("t", 2, group=MIGRATING)

    reshard(2)
    assert payloads(MIGRATING) == [1, 2]


def test_wrong_key_type_aborts_without_data_loss(
    default_client: redis.Redis,
) -> None:
    publish("t", 1, group=MIGRATING)
    reshard(2, until="lagging")
    for key in (f"{FIRST}:leaving", f"{FIRST}:details", f"{SECOND}:q:{MIGRATING}"):
        default_client.set(key, "foreign")
        with pytest.raises(WrongKeyType) as raised:
            reshard(2)
        assert key in str(raised.value)
        default_client.delete(key)

    reshard(2)

    assert payloads(MIGRATING) == [1]


def test_fencing_tokens_increase_despite_clock_skew(
    default_client: redis.Redis,
) -> None:
    default_client.set(f"{FIRST}:fence", (default_client.time()[0] + 3600) * 10**6)
    publish("t", 1, group=MIGRATING)
    get_transport().ack(before := claim(FIRST))

    reshard(2)

    publish("t", 2, group=MIGRATING)
    assert claim(SECOND).token > before.token


def test_shard_that_is_removed_and_added_again_has_no_stale_state() -> None:
    queue = get_queue()
    reshard(2)
    scheduled = publish("t", 1, group=MIGRATING, delay=60, dedup_key="key")
    queue.stop()
    reshard(1)
    queue.start()
    assert queue.cancel(scheduled)

    reshard(2)

    message_id = publish("t", 1, group=MIGRATING, dedup_key="key")
    assert claim(SECOND).id == message_id


def test_resharding_to_same_count_moves_misplaced_groups(
    configure: Configure, default_client: redis.Redis
) -> None:
    reshard(2)
    configure(2)
    publish("t", 1, group=MIGRATING)
    default_client.rename(f"{FIRST}:layout", "aside")  # Older releases ignore the layout.
    get_transport().publish(MIGRATING, b'["t",2]')
    default_client.rename("aside", f"{FIRST}:layout")

    assert run_cli("reshard", "--to", 2, "--yes").code == 0

    assert payloads(MIGRATING) == [1, 2]
    assert get_queue().check_integrity().faults == ()


def test_resharding_rebuilds_a_lost_list_of_groups_to_move(
    default_client: redis.Redis,
) -> None:
    publish("t", 1, group=MIGRATING)
    reshard(2, until="unpack")
    get_transport().perform(calls.sharding.layout(FIRST, "2 2 1 moving"))
    assert default_client.delete(f"{FIRST}:leaving", f"{FIRST}:move") == 2

    publish("t", 2, group=MIGRATING)
    reshard(2)

    assert payloads(MIGRATING) == [1, 2]


@pytest.mark.parametrize("to", [1, 3])
def test_resharding_finds_the_layout_that_the_first_shard_has_lost(
    configure: Configure, default_client: redis.Redis, to: int
) -> None:
    configure(2)
    publish("t", 1, group=MIGRATING)
    default_client.delete(*default_client.keys(f"{FIRST}:*"))

    result = run_cli("reshard", "--to", to, "--yes")

    assert result.code == 0, result.stderr
    configure(to)
    assert payloads(MIGRATING) == [1]


def test_resharding_replaces_another_layout_that_has_its_version() -> None:
    publish("t", 1, group=MIGRATING)
    get_transport().perform(calls.sharding.layout(SECOND, "1 2"))

    reshard(2)

    assert claim(SECOND).group == MIGRATING


def test_resharding_restarts_its_scan_if_the_server_has_changed(
    default_client: redis.Redis,
) -> None:
    publish("t", 1, group=MIGRATING)
    reshard(2, until="mark_migrating")
    server = default_client.info("server")["run_id"]
    for run_id, remaining in ((server, "dead keys"), ("0ff", "prio paused rates dead keys")):
        default_client.hset(f"{FIRST}:move", "listed", f"{run_id} 0 rates dead keys")

        reshard(2, until="mark_migrating")

        assert (
            default_client.hget(f"{FIRST}:move", "following").decode() == f"{server} 0 {remaining}"
        )


def test_resharding_unblocks_a_group_whose_migration_was_left_unfinished(
    default_client: redis.Redis,
) -> None:
    reshard(2, until="pack")
    publish("t", 1, group=MIGRATING)
    get_transport().perform(calls.sharding.unpack(SECOND, [3, "arriving", MIGRATING, 0]))

    reshard(2)

    assert claim(SECOND).group == MIGRATING


def test_messages_due_during_migration_keep_order(
    default_client: redis.Redis,
) -> None:
    ids = publish_many(
        [Outgoing("t", n, group=MIGRATING, delay=10**6 - 600 * n) for n in range(600)]
    )
    reshard(2, until="pack")
    reshard(2, until="unpack")
    for key in (f"{FIRST}:scheduled", f"{SECOND}:scheduled"):
        assert default_client.zunionstore(key, {key: 0.5})  # All are due.

    reshard(2)

    elements = default_client.lrange(f"{SECOND}:q:{MIGRATING}", 0, -1)
    assert [element[:32].decode() for element in elements] == ids[::-1]


def test_external_publisher_can_use_new_shard_count_only_after_resharding(
    default_client: redis.Redis,
) -> None:
    def send(prefix: str) -> None:
        message = (MIGRATING, "a" * 32, '["t",1]')
        default_client.eval(exported(), 2, prefix, f"{prefix}:#2", "me", 1, "fair", 0, *message)

    reshard(2, until="pack")
    with pytest.raises(redis.ResponseError, match="is 2 once resharding"):
        send(SECOND)
    reshard(2)
    with pytest.raises(redis.ResponseError, match="belongs in shard 1"):
        send(FIRST)
    send(SECOND)

    assert payloads(MIGRATING) == [1]


@pytest.mark.parametrize(("choice", "expected"), [("discard", [3]), ("keep", [1, 3])])
def test_reshard_requires_leftovers_option_if_a_retired_shard_still_has_messages(
    default_client: redis.Redis, choice: str, expected: list[int]
) -> None:
    reshard(2)
    publish("t", 1, group=MIGRATING)
    publish("t", 2, group=MIGRATING, delay=3600)
    reshard(1, until="seal")
    replica = {
        key: (max(0, default_client.pttl(key)), default_client.dump(key))
        for key in default_client.keys(f"{SECOND}:*")
    }
    reshard(1)
    get_transport().ack(claim(FIRST))
    publish("t", 3, group=MIGRATING)
    for key, (ttl_ms, dump) in replica.items():
        default_client.restore(key, ttl_ms, dump, replace=True)

    result = run_cli("reshard", "--to", 2, "--allow-previous")

    assert result.code == 2
    assert f"{SECOND} (groups: 1, scheduled messages: 1" in result.error
    assert run_cli("reshard", "--to", 2, "--allow-previous", "--leftovers", choice).code == 0
    assert payloads(MIGRATING) == expected
    assert get_queue().check_integrity().faults == ()


def test_delayed_cleanup_does_not_delete_messages_from_a_reused_shard() -> None:
    reshard(2)
    reshard(1)
    retired = get_transport().perform(calls.sharding.layout(SECOND)).stored
    reshard(2)
    publish("t", 1, group=MIGRATING)

    get_transport().perform(calls.sharding.clear_retired(SECOND, retired))

    assert payloads(MIGRATING) == [1]


def test_suggested_reshard_command_includes_allow_former_option(configure: Configure) -> None:
    publish("t", 1, group=MIGRATING)
    reshard(2, until="pack")

    for command in (["stats"], ["doctor"], ["reshard", "--to", 3, "--yes"]):
        result = run_cli(*command)
        assert "reshard --to 2 --allow-previous" in result.stdout + result.error
    configure(5)
    with pytest.raises(WrongShards, match="--allow-previous"):
        publish("t", 2, group=MIGRATING)


def test_resharding_can_be_restarted_after_shard_zero_loses_its_layout_key(
    default_client: redis.Redis,
) -> None:
    publish("t", 1, group=MIGRATING)
    reshard(3, until="lagging")
    default_client.delete(f"{FIRST}:layout")

    reshard(2)

    assert claim(SECOND).group == MIGRATING


@pytest.mark.parametrize("until", ["unpack", "seal"])
def test_resharding_started_by_older_release_can_be_resumed(
    default_client: redis.Redis, until: str
) -> None:
    publish("t", 1, group=MIGRATING)
    reshard(2, until=until)
    for prefix in (FIRST, SECOND):
        default_client.hset(f"{prefix}:move", "listed", "all")

    reshard(2, until="seal")

    # The migration list stays sealed only if publishers may already have been redirected.
    assert (default_client.hget(f"{FIRST}:move", "listed") == b"all") == (until == "seal")
    reshard(2)
    assert payloads(MIGRATING) == [1]


def test_new_process_discovers_shard_layout_while_shard_zero_is_unavailable() -> None:
    reshard(2)

    def perform(call: calls.ScriptCall[object]) -> object:
        if call.prefix == FIRST:
            raise ServerUnavailable("down")
        return get_transport().perform(call)

    flow = shard_router.Shards("default", 2).run_for_group(MIGRATING, calls.sharding.move_status)

    assert calls.run_flow(flow, perform, print).layout.phase == "moved"


@pytest.mark.parametrize("until", ["layout", "mark_migrating", "seal", "pause"])
def test_result_stored_by_a_settlement_migrates_with_its_group(
    default_client: redis.Redis, until: str
) -> None:
    publish("t", 1, group=MIGRATING)
    lease = claim(FIRST)
    result = TaskSuccess(lease, b"value", 3_600_000)
    reshard(2, until=until)

    get_transport().settle(calls.Settlement.ack(lease)._replace(result=result))
    reshard(2)

    assert not default_client.exists(f"{FIRST}:result:{lease.id}")
    assert default_client.lindex(f"{SECOND}:result:{lease.id}", -1).endswith(b" value")


def test_crash_evidence_migrates_with_its_group(default_client: redis.Redis) -> None:
    publish("t", 1, group=MIGRATING)
    lease = claim(FIRST)
    get_transport().perform(calls.worker.blame(FIRST, lease.key, lease.token, lease.id, "alone"))
    get_transport().recover("worker", 0, is_dead=True)

    reshard(2)

    lease = claim(SECOND)
    blame = get_transport().perform(calls.worker.blame(SECOND, lease.key, lease.token, lease.id))
    assert (lease.crashes, blame.stage) == (1, "alone")
    assert not default_client.exists(f"{FIRST}:blame:{MIGRATING}")


def test_migrating_task_record_does_not_replace_the_record_on_its_target(
    default_client: redis.Redis,
) -> None:
    name = f"result:{'a' * 32}"
    default_client.rpush(f"{FIRST}:{name}", MIGRATING, "body")
    default_client.rpush(f"{SECOND}:{name}", MIGRATING, "body", "1 SUCCESSFUL 1 value")
    publish("t", 1, group=MIGRATING)

    reshard(2)

    assert not default_client.exists(f"{FIRST}:{name}")
    assert default_client.lindex(f"{SECOND}:{name}", -1) == b"1 SUCCESSFUL 1 value"


@pytest.mark.parametrize("is_started", [False, True])
def test_new_shard_gets_a_mirrored_stop_unless_it_has_been_started(
    default_client: redis.Redis, *, is_started: bool
) -> None:
    reshard(2)
    perform = get_transport().perform
    if is_started:
        perform(calls.operations.start(SECOND))
    stop = calls.durable.Controls("db", mirror_token="", mirrored_ms=0, items={b"S": "1 reason"})

    perform(calls.durable.write_controls(SECOND, calls.durable.Marker(), "db", stop))

    assert default_client.hexists(f"{SECOND}:meta", "stopped") != is_started

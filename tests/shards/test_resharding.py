"""Does a queue come whole into another number of shards, and what are processes told meanwhile?"""

from __future__ import annotations

import pytest
import redis

from groupqueue import get_queue, publish, publish_many
from groupqueue.core import calls, router
from groupqueue.core.messages import Outgoing
from groupqueue.exceptions import ServerUnavailable, WrongKeyType, WrongShards
from groupqueue.transport.connections import get_transport
from groupqueue.transport.scripts import exported
from tests.management.conftest import run_cli
from tests.shards.conftest import Configure, group_in_shard, payloads, reshard

pytestmark = pytest.mark.usefixtures("configure")
STAYS, LEAVES = group_in_shard(0, 2), group_in_shard(1, 2)
FIRST, SECOND = "gq:{default:0}", "gq:{default:1}"


def claim(prefix: str):
    return get_transport().perform(calls.claim(prefix, "worker", visibility_ms=60_000))


def test_the_former_number_goes_on_for_as_long_as_it_is_allowed(configure: Configure) -> None:
    publish("t", 1, group=LEAVES)

    assert "set SHARDS to 2" in run_cli("reshard", "--to", 2, "--allow-former").stdout
    assert "may still have SHARDS 1" in run_cli("reshard", "--to", 3, "--allow-former").error
    publish("t", 2, group=LEAVES)
    said = run_cli("reshard", "--to", 2, "--yes")

    assert (said.code, said.stderr) == (0, "")
    with pytest.raises(WrongShards, match="is 1 in this process, but the queue has 2: set it"):
        publish("t", 3, group=STAYS)
    with pytest.raises(WrongShards, match=r"number of shards is 2.*give this process"):
        get_transport().publish(STAYS, b"")
    configure(2)
    assert (payloads(LEAVES), payloads(STAYS)) == ([1, 2], [])
    assert [action.verb for action in get_queue().actions()] == ["reshard"] * 2


def test_a_change_is_asked_about_and_waits_for_jobs_and_for_an_earlier_change() -> None:
    assert "add --yes" in run_cli("reshard", "--to", 2).error
    assert "from 1 to 256" in run_cli("reshard", "--to", 0, "--yes").error
    job = run_cli("redrive", "--all", "--background", "--json").document["job"]
    assert f"job {job} is open" in run_cli("reshard", "--to", 2, "--yes").error
    get_queue().stop_job(job)
    reshard(2, until="pack")
    assert "reshard --to 2" in run_cli("reshard", "--to", 3, "--yes").error


def test_nothing_moves_while_a_worker_knows_no_shards_or_too_few(
    default_client: redis.Redis,
) -> None:
    publish("t", 1, group=LEAVES)
    for told in ({}, {"shards": 1}):
        get_transport().perform(calls.heartbeat(FIRST, "w", {"pid": 1, **told}, kept_ms=60_000))
        reshard(2, until="pause")
        assert default_client.llen(f"{FIRST}:q:{LEAVES}") == 1
        assert default_client.hget(f"{FIRST}:meta", "schema") == b"2"

    default_client.hset(f"{FIRST}:worker:w", "shards", 2)
    reshard(2)

    assert default_client.llen(f"{SECOND}:q:{LEAVES}") == 1


def test_a_leased_group_moves_when_its_handler_is_done_and_holds_up_no_other() -> None:
    publish_many([Outgoing("t", number, group=LEAVES) for number in range(2)])
    lease, other = claim(FIRST), group_in_shard(1, 2, "other")
    publish("t", 1, group=other)

    reshard(2, until="pause")

    assert claim(SECOND).group == other
    assert get_transport().ack(lease) == 1
    assert claim(FIRST) is None
    reshard(2)
    assert payloads(LEAVES) == [1]


def test_a_large_group_that_is_left_half_way_takes_messages_and_is_not_claimed(
    default_client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(router, "MAX_REJECTIONS", 2)
    ids = publish_many([Outgoing("t", number, group=LEAVES) for number in range(2500)])
    reshard(2, until="pack")
    reshard(2, until="unpack")

    ids.append(publish("t", "later", group=LEAVES))

    assert (claim(FIRST), claim(SECOND)) == (None, None)
    with pytest.raises(ServerUnavailable, match=r"on its way.*reshard --to 2"):
        get_queue().purge(LEAVES)
    reshard(2)
    elements = default_client.lrange(f"{SECOND}:q:{LEAVES}", 0, -1)
    assert [element[:32].decode() for element in elements] == ids


def test_a_publisher_outwaits_a_run_that_has_died_with_a_groups_last_piece() -> None:
    publish("t", 1, group=LEAVES)
    reshard(2, until="pack")

    publish("t", 2, group=LEAVES)

    reshard(2)
    assert payloads(LEAVES) == [1, 2]


def test_a_key_of_another_type_on_either_side_stops_the_move_and_loses_nothing(
    default_client: redis.Redis,
) -> None:
    publish("t", 1, group=LEAVES)
    reshard(2, until="lagging")
    for key in (f"{FIRST}:leaving", f"{FIRST}:details", f"{SECOND}:q:{LEAVES}"):
        default_client.set(key, "foreign")
        with pytest.raises(WrongKeyType) as raised:
            reshard(2)
        assert key in str(raised.value)
        default_client.delete(key)

    reshard(2)

    assert payloads(LEAVES) == [1]


def test_tokens_of_a_drained_group_grow_on_a_server_whose_clock_is_behind(
    default_client: redis.Redis,
) -> None:
    default_client.set(f"{FIRST}:fence", (default_client.time()[0] + 3600) * 10**6)
    publish("t", 1, group=LEAVES)
    get_transport().ack(before := claim(FIRST))

    reshard(2)

    publish("t", 2, group=LEAVES)
    assert claim(SECOND).token > before.token


def test_a_shard_that_is_used_again_has_forgotten_what_has_ended_meanwhile() -> None:
    queue = get_queue()
    reshard(2)
    scheduled = publish("t", 1, group=LEAVES, delay=60, dedup_key="key")
    queue.stop()
    reshard(1)
    queue.start()
    assert queue.cancel(scheduled)

    reshard(2)

    again = publish("t", 1, group=LEAVES, dedup_key="key")
    assert claim(SECOND).id == again


def test_the_same_number_brings_home_what_an_earlier_release_has_published(
    configure: Configure, default_client: redis.Redis
) -> None:
    reshard(2)
    configure(2)
    publish("t", 1, group=LEAVES)
    default_client.rename(f"{FIRST}:layout", "aside")  # Its script does not look at it.
    get_transport().publish(LEAVES, b'["t",2]')
    default_client.rename("aside", f"{FIRST}:layout")

    assert run_cli("reshard", "--to", 2, "--yes").code == 0

    assert payloads(LEAVES) == [1, 2]
    assert get_queue().audit().faults == ()


def test_a_shard_that_has_lost_its_list_keeps_its_groups_and_lists_them_again(
    default_client: redis.Redis,
) -> None:
    publish("t", 1, group=LEAVES)
    reshard(2, until="unpack")
    get_transport().perform(calls.layout(FIRST, "2 2 1 moving"))
    assert default_client.delete(f"{FIRST}:leaving", f"{FIRST}:move") == 2

    publish("t", 2, group=LEAVES)
    reshard(2)

    assert payloads(LEAVES) == [1, 2]


def test_a_listing_goes_on_where_it_was_but_not_on_another_server(
    default_client: redis.Redis,
) -> None:
    publish("t", 1, group=LEAVES)
    reshard(2, until="leavers")
    server = default_client.info("server")["run_id"]
    for lister, following in ((server, "dead keys"), ("0ff", "prio paused rates dead keys")):
        default_client.hset(f"{FIRST}:move", "listed", f"{lister} 0 rates dead keys")

        reshard(2, until="leavers")

        assert (
            default_client.hget(f"{FIRST}:move", "following").decode() == f"{server} 0 {following}"
        )


def test_a_group_whose_arrival_a_failover_has_lost_goes_on_at_the_end(
    default_client: redis.Redis,
) -> None:
    reshard(2, until="pack")
    publish("t", 1, group=LEAVES)
    get_transport().perform(calls.unpack(SECOND, [3, "arriving", LEAVES, 0]))

    reshard(2)

    assert claim(SECOND).group == LEAVES


def test_scheduled_messages_that_become_due_half_way_join_in_their_order(
    default_client: redis.Redis,
) -> None:
    ids = publish_many([Outgoing("t", n, group=LEAVES, delay=10**6 - 600 * n) for n in range(600)])
    reshard(2, until="pack")
    reshard(2, until="unpack")
    for key in (f"{FIRST}:scheduled", f"{SECOND}:scheduled"):
        assert default_client.zunionstore(key, {key: 0.5})  # All are due.

    reshard(2)

    elements = default_client.lrange(f"{SECOND}:q:{LEAVES}", 0, -1)
    assert [element[:32].decode() for element in elements] == ids[::-1]


def test_another_program_publishes_by_the_new_number_once_groups_have_moved(
    default_client: redis.Redis,
) -> None:
    def send(prefix: str) -> None:
        message = (LEAVES, "a" * 32, '["t",1]')
        default_client.eval(exported(), 2, prefix, f"{prefix}:#2", "me", 1, "fair", 0, *message)

    reshard(2, until="pack")
    with pytest.raises(redis.ResponseError, match="is 2 once reshard has ended"):
        send(SECOND)
    reshard(2)
    with pytest.raises(redis.ResponseError, match="belongs in shard 1"):
        send(FIRST)
    send(SECOND)

    assert payloads(LEAVES) == [1]


@pytest.mark.parametrize(("choice", "expected"), [("discard", [3]), ("keep", [1, 3])])
def test_leftovers_on_a_retired_shard_return_only_on_request(
    default_client: redis.Redis, choice: str, expected: list[int]
) -> None:
    reshard(2)
    publish("t", 1, group=LEAVES)
    publish("t", 2, group=LEAVES, delay=3600)
    reshard(1, until="seal")
    replica = {
        key: (max(0, default_client.pttl(key)), default_client.dump(key))
        for key in default_client.keys(f"{SECOND}:*")
    }
    reshard(1)
    get_transport().ack(claim(FIRST))
    publish("t", 3, group=LEAVES)
    for key, (ttl_ms, dump) in replica.items():
        default_client.restore(key, ttl_ms, dump, replace=True)

    result = run_cli("reshard", "--to", 2, "--allow-former")

    assert result.code == 2
    assert f"{SECOND} (groups: 1, scheduled messages: 1" in result.error
    assert run_cli("reshard", "--to", 2, "--allow-former", "--leftovers", choice).code == 0
    assert payloads(LEAVES) == expected
    assert get_queue().audit().faults == ()


def test_late_discard_does_not_touch_a_shard_that_is_in_use_again() -> None:
    reshard(2)
    reshard(1)
    retired = get_transport().perform(calls.layout(SECOND)).stored
    reshard(2)
    publish("t", 1, group=LEAVES)

    get_transport().perform(calls.clear_retired(SECOND, retired))

    assert payloads(LEAVES) == [1]


def test_commands_suggested_during_a_move_keep_allow_former(configure: Configure) -> None:
    publish("t", 1, group=LEAVES)
    reshard(2, until="pack")

    for verb in (["stats"], ["doctor"], ["reshard", "--to", 3, "--yes"]):
        result = run_cli(*verb)
        assert "reshard --to 2 --allow-former" in result.stdout + result.error
    configure(5)
    with pytest.raises(WrongShards, match="--allow-former"):
        publish("t", 2, group=LEAVES)


def test_change_whose_start_shard_zero_has_lost_is_superseded(default_client: redis.Redis) -> None:
    publish("t", 1, group=LEAVES)
    reshard(3, until="lagging")
    default_client.delete(f"{FIRST}:layout")

    reshard(2)

    assert claim(SECOND).group == LEAVES


@pytest.mark.parametrize("until", ["unpack", "seal"])
def test_move_listed_by_an_earlier_release_resumes(default_client: redis.Redis, until: str) -> None:
    publish("t", 1, group=LEAVES)
    reshard(2, until=until)
    for prefix in (FIRST, SECOND):
        default_client.hset(f"{prefix}:move", "listed", "all")

    reshard(2, until="seal")

    # Its list stays sealed only if publishers may have been redirected already.
    assert (default_client.hget(f"{FIRST}:move", "listed") == b"all") == (until == "seal")
    reshard(2)
    assert payloads(LEAVES) == [1]


def test_new_process_learns_the_layout_without_shard_zero() -> None:
    reshard(2)

    def perform(call: calls.ScriptCall[object]) -> object:
        if call.prefix == FIRST:
            raise ServerUnavailable("down")
        return get_transport().perform(call)

    flow = router.Shards("default", 2).of_group(LEAVES, calls.move_status)

    assert calls.run_flow(flow, perform, print).layout.phase == "moved"

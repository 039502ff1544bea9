"""Send the transport's commands to the world's shards."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import hiredis
import redis

from groupqueue.transport import connections, scripts
from groupqueue.transport.driver.single_node_client import Node
from groupqueue.transport.redis import RedisTransport
from proof.simulation import observers
from proof.simulation.scheduler import get_actor
from proof.simulation.servers import RedisConnection
from proof.simulation.shards import Shard
from proof.simulation.trace import format_value
from proof.simulation.world import Call, World

INTERRUPT_CHECK_SECONDS = 0.5
LUA_ERROR = "ERR user_script:"
# These scripts never send a wake-up signal, so the listeners needn't look for one.
SILENT_SCRIPTS = {
    "changes", "check_kept", "heartbeat", "layout", "mark", "read_controls", "record_task", "relay",
    "renew", "report_metrics",
}  # fmt: skip
_JOURNAL_PAGE_SIZES = re.compile(r"(local (?:PAGE|CHUNK)_SIZE = )\d+")

_script_names: dict[str, str] = {}
"""By SHA."""


def install(server: RedisConnection) -> None:
    """Load the scripts, and replace the connection beneath every transport."""
    for name in scripts.names():
        script = scripts.load(name, shebang=True)
        _script_names[script.sha] = name
        reply = server.call(0, 0, ["SCRIPT", "LOAD", script.source])
        assert not isinstance(reply, hiredis.ReplyError), f"{name}: {reply}"

    # Creating a client takes longer than most actors run, so all transports share an unused one.
    node = connections.get_transport()._default_node
    RedisTransport._new_node = lambda *_: node  # type: ignore[method-assign]
    connections._get_tracked_client = lambda *_: node.client
    for name, method in (("execute", _execute), ("begin", _begin), ("wait", _wait)):
        setattr(Node, name, method)


def _begin(node: Node, command: tuple[Any, ...]) -> Callable[[], Any]:
    return partial(_execute, node, command)


def _execute(_node: Node, command: tuple[Any, ...], _confirmation: object = None) -> Any:
    world = World.current
    actor = get_actor()
    _evalsha, sha, key_count, *rest = command
    script = _script_names[sha]
    if script == "changes" and world.setup.page:
        command = ("EVAL", _get_changes_script(world.setup.page), key_count, *rest)
    arguments = [part.decode("latin-1") if isinstance(part, bytes) else part for part in rest]
    shard = _get_shard(arguments[0])
    del arguments[: int(key_count)]
    messages = world.find_messages(" ".join(arguments))
    read_at = {message.id: actor.read_at.get(message.id, 0.0) for message in messages}

    def run() -> Any:
        if actor.process.is_auditor:
            return shard.spare.call(script, command)
        primary = shard.get_primary(actor.process)
        with observers.watch_controls(world, script, shard, primary):
            reply = primary.call(script, command)
        if world.trace is not None:
            number = world.shards.index(shard)
            place = (f"@{number}" if number else "") + ("" if primary is shard.primary else "@new")
            world.note(f"{script}{place} {format_value(arguments)} -> {format_value(reply)}")
        if actor.on_redis_call:
            actor.on_redis_call()
        if isinstance(reply, list) and reply[:1] == [b"ok"]:
            observers.record_sends(world, script, arguments, read_at)
        if script == "fetch":
            observers.record_fetch(world, actor.process, arguments, reply)
        elif script == "pack":
            observers.record_moves(world, reply)
        elif script == "supersede":
            observers.record_merges(world, reply)
        is_empty_poll = script == "fetch" and not messages and reply == [[], [], -1]
        if script not in SILENT_SCRIPTS and not is_empty_poll:
            primary.may_have_wakeup = True
            world.scheduler.notify(shard.listeners)
        return reply

    disconnect = partial(redis.ConnectionError, "simulated")
    reply = world.perform(Call(script, messages, disconnect, can_be_late=True), run)
    if isinstance(reply, hiredis.ReplyError):
        error = redis.ResponseError(str(reply))
        if str(reply).startswith(LUA_ERROR):  # The caller may take it for a rejection.
            world.record_error(error)
        raise error
    return reply


def _wait(
    _node: Node,
    command: tuple[str, ...],
    _seconds: float,
    should_continue: Callable[[], bool] | None,
) -> Any:
    """Emulate BLPOP, which would block all actors."""
    _blpop, key, timeout = command
    scheduler = World.current.scheduler
    shard = _get_shard(key)
    process = get_actor().process
    deadline = scheduler.now + float(timeout)
    while scheduler.now < deadline:
        primary = shard.get_primary(process)
        if primary.may_have_wakeup and primary.read("EXISTS", key):
            return [key, primary.call("wakeup", ["LPOP", key])]
        primary.may_have_wakeup = False
        if should_continue and not should_continue():
            break
        shard.listeners.append(get_actor())
        scheduler.sleep(min(deadline - scheduler.now, INTERRUPT_CHECK_SECONDS))
        shard.listeners.remove(get_actor())
    return None


@cache
def _get_changes_script(page_size: int) -> str:
    """Return the script that reads the journal, with smaller pages."""
    source = scripts.load("changes", shebang=True).source
    source, count = _JOURNAL_PAGE_SIZES.subn(rf"\g<1>{page_size}", source)
    assert count == 2, "changes.lua no longer names its page sizes"
    return source


def _get_shard(key: str) -> Shard:
    return next(shard for shard in World.current.shards if key.startswith(shard.prefix))

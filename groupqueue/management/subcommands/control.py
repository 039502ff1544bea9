"""The verbs of `group_queues` that change something."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from django.core.management.base import CommandError, CommandParser

from groupqueue.management import arguments
from groupqueue.management.base import EXIT_USAGE, Options, Output, Subcommand, answered
from groupqueue.management.output import excerpt, identifier
from groupqueue.management.subcommands.jobs import STOP_JOB, add_background, in_background
from groupqueue.management.subcommands.publish.command import PUBLISH
from groupqueue.management.subcommands.relay import RELAY
from groupqueue.management.subcommands.reshard import RESHARD
from groupqueue.management.subcommands.schedule import SCHEDULE
from groupqueue.outbox.backlog import get_backlog
from groupqueue.queues import Queue


def pause(queue: Queue, options: Options) -> Output:
    """Pause a group until it is resumed."""
    return _of_group(
        options,
        "ok" if queue.pause(options["group"], options["why"]) else "held",
        ok="paused group {group}",
        held="group {group} is held already",
    )


def resume(queue: Queue, options: Options) -> Output:
    """Let a paused or halted group go on, or all halted groups that are selected."""
    if options["group"] is None:
        return _resume_halted(queue, options)
    arguments.reject_bulk_options(options)
    return _of_group(
        options,
        "ok" if queue.resume(options["group"]) else "not held",
        ok="resumed group {group}",
        not_held="group {group} is neither paused nor halted",
    )


def _resume_halted(queue: Queue, options: Options) -> Output:
    # Those that were counted for the question: what is halted later has not been asked about.
    counted = options.get("counted")
    wanted = arguments.get_halted_selection(options)
    if options["background"]:
        return in_background(queue, options, "resume", wanted)
    groups = queue.halted(wanted) if counted is None else counted
    try:
        resumed = queue.resume_halted(groups, per_second=options["per_second"])
    except KeyboardInterrupt:
        return answered(
            "interrupted", {}, interrupted="interrupted: the groups that are left stay halted"
        )
    return answered(
        "ok" if resumed else "none",
        {"groups": resumed, "left_alone": len(groups) - resumed},
        ok="resumed {groups:,} groups"
        + ("; {left_alone:,} have changed meanwhile" if len(groups) > resumed else ""),
        none="no such group is halted",
    )


def stop(queue: Queue, options: Options) -> Output:
    """Pause the whole queue."""
    return answered(
        "ok" if queue.stop(options["why"]) else "stopped",
        {},
        ok=f"stopped queue {queue.name}",
        stopped=f"queue {queue.name} is stopped already",
    )


def start(queue: Queue, _: Options) -> Output:
    """Let a stopped queue go on."""
    return answered(
        "ok" if queue.start() else "not stopped",
        {},
        ok=f"started queue {queue.name}",
        not_stopped=f"queue {queue.name} is not stopped",
    )


def rate(queue: Queue, options: Options) -> Output:
    """Set how often messages of a group, or of the whole queue, may be delivered."""
    given, group = options["rate"], options["group"]
    former = queue.set_rate(None if given == "default" else given, group)
    return answered(
        "ok",
        {"rate": given, "former": former or "default", "group": group},
        ok=("queue " + queue.name if group is None else "group {group}")
        + ": rate {rate}, formerly {former}",
    )


def set_tier(queue: Queue, options: Options) -> Output:
    """Move a group into another tier."""
    return _of_group(
        options,
        "ok" if queue.set_tier(options["group"], options["tier"]) else "empty",
        {"tier": options["tier"]},
        ok="group {group} is in tier {tier}",
        empty="group {group} has no messages, so it has no tier",
    )


def skip(queue: Queue, options: Options) -> Output:
    """Set the head of a group aside."""
    return _of_group(
        options,
        queue.skip(options["group"], options["id"]),
        {"id": options["id"]},
        ok="skipped message {id}, the head of group {group}",
        leased="nothing was skipped: a worker holds group {group}",
        moved="nothing was skipped: message {id} is not the head of group {group}",
    )


def release(queue: Queue, options: Options) -> Output:
    """End the lease of a group."""
    holder = queue.explain(options["group"]).group.holder
    at_it = "; worker {holder} may be at it still, see explain" if holder else ""
    return _of_group(
        options,
        "ok" if queue.release(options["group"], options["token"]) else "not leased",
        {"holder": holder},
        ok="released group {group}" + at_it,
        not_leased="group {group} is not leased, or not with that token",
    )


def purge(queue: Queue, options: Options) -> Output:
    """Throw the messages of a group away."""
    # Asked first: once the group has room, its rows leave the outbox.
    left = get_backlog(queue.name, options["group"])
    messages = queue.purge(options["group"])
    answer = _of_group(
        options,
        "ok" if messages else "empty",
        {"messages": messages},
        ok="threw {messages:,} messages of group {group} away",
        empty="group {group} has no messages",
    )
    if left is None or not (left.waiting or left.trouble):
        return answer
    more = left.trouble or f"not thrown away: {left.waiting:,} in the outbox, which will be sent"
    return replace(
        answer,
        document=answer.document | {"outbox": left._asdict()},
        text=answer.text and f"{answer.text}; {more}",
        error=answer.error and f"{answer.error}; {more}",
    )


def cancel(queue: Queue, options: Options) -> Output:
    """Take a scheduled message back."""
    return answered(
        "ok" if queue.cancel(options["id"]) else "not scheduled",
        {"id": options["id"]},
        ok="cancelled message {id}",
        not_scheduled="message {id} is not scheduled (any more)",
    )


def reschedule(queue: Queue, options: Options) -> Output:
    """Change when a scheduled message is due."""
    done = queue.reschedule(options["id"], delay=options["delay"], eta=options["eta"])
    return answered(
        "ok" if done else "not scheduled",
        {"id": options["id"]},
        ok="rescheduled message {id}",
        not_scheduled="message {id} is not scheduled (any more)",
    )


def redrive(queue: Queue, options: Options) -> Output:
    """Put dead letters back into their groups."""
    wanted = arguments.get_dead_letter_selection(options)
    if options["background"] and not options["to_tail"]:
        return in_background(queue, options, "redrive", wanted)
    if options["background"] or options["per_second"]:
        text = "--per-second goes with --background, and --to-tail without it"
        raise CommandError(text, returncode=EXIT_USAGE)
    until = queue.dead_letters(limit=1).until
    upto = _newest_of_shards(queue)
    answer = _of_dead_letters(queue.redrive(wanted, to_tail=options["to_tail"]), "put back")
    if answer.exit_code or until is None:
        return answer
    written = {"until": until.isoformat(timespec="milliseconds")} | ({"upto": upto} if upto else {})
    option = "upto" if upto else "until"
    return replace(
        answer,
        document=answer.document | written,
        text=f"{answer.text}\ndrop --{option} {written[option]} spares those that fail again",
    )


def drop(queue: Queue, options: Options) -> Output:
    """Throw dead letters away."""
    # What dies after the question was not asked about.
    wanted = arguments.get_dead_letter_selection(options).before(options.get("asked_at"))
    wanted = replace(wanted, upto=wanted.upto or options.get("asked_upto"))
    if options["background"]:
        return in_background(queue, options, "drop", wanted)
    return _of_dead_letters(queue.drop(wanted), "thrown away")


def _newest_of_shards(queue: Queue) -> str | None:
    """Return the newest dead letter of each of several shards: no moment holds for all clocks."""
    return queue.newest_entries() if queue.shards.layout.in_use > 1 else None


# The questions before messages are lost or a queue stops -------------------------------


def _ask_stop(queue: Queue, _: Options) -> str:
    return f"Stop all of queue {queue.name}? Nothing is handled until it is started again."


def _ask_resume(queue: Queue, options: Options) -> str:
    wanted = arguments.get_halted_selection(options)
    options["counted"] = queue.halted(wanted)
    if not options["counted"]:
        return ""
    speed = options["per_second"]
    return (
        f"Resume {len(options['counted']):,} halted groups ({arguments.describe_halted_selection(wanted)})"
        f"{f', {speed:g} a second' if speed else ''}?"
    )


def _ask_skip(_: Queue, options: Options) -> str:
    return f"Set message {identifier(options['id'])} of group {_group(options)} aside?"


def _ask_release(queue: Queue, options: Options) -> str:
    found = queue.explain(options["group"])
    return (
        f"End the lease of group {_group(options)} ({excerpt(found.reason)})? "
        "Its handler may go on while another worker handles the same message."
    )


def _ask_purge(queue: Queue, options: Options) -> str:
    depth = queue.peek(options["group"], limit=1).depth
    return (
        f"Throw the {depth:,} messages of group {_group(options)} away for good?" if depth else ""
    )


def _ask_cancel(_: Queue, options: Options) -> str:
    return f"Take the scheduled message {identifier(options['id'])} back for good?"


def _ask_drop(queue: Queue, options: Options) -> str:
    wanted = arguments.get_dead_letter_selection(options)
    newest = queue.dead_letters(limit=1)
    if not newest.total:
        return ""
    options["asked_at"] = newest.until
    options["asked_upto"] = _newest_of_shards(queue)
    return (
        f"Throw dead letters away for good ({arguments.describe_dead_letter_selection(wanted)}; "
        f"{newest.total:,} in the queue)?"
    )


# Arguments -----------------------------------------------------------------------------


def _add_rate_arguments(parser: CommandParser) -> None:
    parser.add_argument(
        "rate",
        type=arguments.rate,
        metavar="RATE",
        help='such as 10/m, 5/s, 1/5m or 10/m:4; "none" for no limit, "default" for the rate of the'
        " settings",
    )
    parser.add_argument("--group", help="of this group; else of the whole queue")


def _add_set_tier_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    parser.add_argument("tier", type=arguments.tier, metavar="TIER", help="0 to 4")


def _add_skip_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    parser.add_argument("id", metavar="ID", help="the head's id, as explain shows it")


def _add_release_arguments(parser: CommandParser) -> None:
    arguments.add_group(parser)
    parser.add_argument(
        "--token",
        type=arguments.number(int, "a fencing token", 1, 1e18),
        help="only the lease with this token, as explain shows it",
    )


def _add_cancel_arguments(parser: CommandParser) -> None:
    parser.add_argument("id", metavar="ID")


def _add_reschedule_arguments(parser: CommandParser) -> None:
    parser.add_argument("id", metavar="ID")
    due = parser.add_mutually_exclusive_group(required=True)
    due.add_argument(
        "--delay",
        type=arguments.duration,
        metavar="LENGTH",
        help="due so long from now: 90s, 2h, 7d",
    )
    due.add_argument(
        "--eta", type=arguments.iso_time, metavar="TIME", help="due at a time: ISO 8601"
    )


def _add_resume_arguments(parser: CommandParser) -> None:
    arguments.add_halted_selection(parser)
    add_background(parser)


def _add_drop_arguments(parser: CommandParser) -> None:
    arguments.add_dead_letter_selection(parser)
    add_background(parser)


def _add_redrive_arguments(parser: CommandParser) -> None:
    _add_drop_arguments(parser)
    arguments.add_per_second(parser, "with --background: put so many back a second, at most")
    parser.add_argument(
        "--to-tail", action="store_true", help="put them behind the waiting messages, not in front"
    )


ACTING = (
    PUBLISH,
    Subcommand(
        name="pause",
        help="pause a group until it is resumed",
        handle=pause,
        add_arguments=arguments.add_group,
    ),
    Subcommand(
        name="resume",
        help="let a paused or halted group go on, or many halted ones",
        handle=resume,
        add_arguments=_add_resume_arguments,
        get_prompt=_ask_resume,
        needs_confirmation=lambda options: options["group"] is None,
    ),
    Subcommand(
        name="stop",
        help="pause the whole queue until it is started again",
        handle=stop,
        get_prompt=_ask_stop,
    ),
    Subcommand(name="start", help="let a stopped queue go on", handle=start),
    Subcommand(
        name="rate",
        help="set how often messages of a group, or of the whole queue, may be delivered",
        handle=rate,
        add_arguments=_add_rate_arguments,
    ),
    Subcommand(
        name="set-tier",
        help="move a group into another tier, until it has drained",
        handle=set_tier,
        add_arguments=_add_set_tier_arguments,
    ),
    Subcommand(
        name="skip",
        help="set the head of a group aside as a dead letter",
        handle=skip,
        add_arguments=_add_skip_arguments,
        get_prompt=_ask_skip,
    ),
    Subcommand(
        name="release",
        help="end the lease of a group, uncounted",
        handle=release,
        add_arguments=_add_release_arguments,
        get_prompt=_ask_release,
    ),
    Subcommand(
        name="redrive",
        help="put dead letters back in front of their groups",
        handle=redrive,
        add_arguments=_add_redrive_arguments,
    ),
    Subcommand(
        name="purge",
        help="throw the messages of a group away",
        handle=purge,
        add_arguments=arguments.add_group,
        get_prompt=_ask_purge,
    ),
    Subcommand(
        name="drop",
        help="throw dead letters away",
        handle=drop,
        add_arguments=_add_drop_arguments,
        get_prompt=_ask_drop,
    ),
    Subcommand(
        name="cancel",
        help="take a scheduled message back",
        handle=cancel,
        add_arguments=_add_cancel_arguments,
        get_prompt=_ask_cancel,
    ),
    Subcommand(
        name="reschedule",
        help="change when a scheduled message is due",
        handle=reschedule,
        add_arguments=_add_reschedule_arguments,
    ),
    SCHEDULE,
    STOP_JOB,
    RESHARD,
    RELAY,
)


# Answers -------------------------------------------------------------------------------


def _of_group(
    options: Options, outcome: str, more: dict[str, Any] | None = None, **texts: str
) -> Output:
    return answered(outcome, {"group": options["group"], **(more or {})}, **texts)


def _of_dead_letters(count: int, what: str) -> Output:
    return answered(
        "ok" if count else "none",
        {"letters": count},
        ok=f"{count:,} dead letters were {what}",
        none="no such dead letter",
    )


def _group(options: Options) -> str:
    return identifier(options["group"])

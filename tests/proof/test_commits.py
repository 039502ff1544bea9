"""Tests for the combined fault-injection run and its oracle."""

from __future__ import annotations

import json
import math
import subprocess
import sys

import pytest

from benchmarks.workloads.servers import connect, running_database
from groupqueue.core.retries import RetryPolicy
from proof.commits.evidence import CRASH_LIMIT, Call, Disruption, Evidence
from proof.commits.exemptions import EXEMPTIONS
from proof.commits.history import (
    Cancel,
    Change,
    Effect,
    History,
    Hold,
    Publication,
    RateObservation,
    Redrive,
    Verdict,
    Withdrawal,
)
from proof.commits.oracle import CHECKS, find_violations
from proof.commits.verdict import summarize
from proof.soak.processes import REPOSITORY
from support.databases import find_program
from support.servers import is_available
from tests.platforms import requires_linux


def message(number, **fields):
    default = Publication(number, "kind", "group", f"id-{number}", number, True, "fifo", 0, number)
    return default._replace(**fields)


def effects(*numbers):
    return [Effect(number, at=100) for number in numbers]


def waiting_under_load(gap_seconds):
    """Return a history in which one message waits 160 seconds, while others are handled at once."""
    numbers = range(1, round(160 / gap_seconds) + 1)
    others = [message(n, group=f"other-{n}", due_at=n * gap_seconds) for n in numbers]
    handled = [Effect(other.number, other.due_at) for other in others]
    return History([message(9999, due_at=0), *others], [*handled, Effect(9999, 160)])


def swapped(first, second, **options):
    return History([message(1, **first), message(2, **second)], effects(2, 1), **options)


def dead(reason, number=1):
    return Verdict(f"id-{number}", reason, at=60)


def redriven(dead_at, back_at=None, group="group"):
    """Return the options of a history in which the first message is skipped and redriven."""
    back_at = dead_at if back_at is None else back_at
    return {"dead_lettered": {"id-1": dead_at}, "redrives": [Redrive(group, back_at, back_at)]}


def skipped_beside_call(claimed_at, end):
    """Return a history in which a message is skipped at 60, and takes effect at 100."""
    evidence = Evidence([Call(("id-1",), pid=7, start=90, end=end, token=claimed_at * 1_000_000)])
    options = {"dead_lettered": {"id-1": 60}, "verdicts": [dead("skipped")], "evidence": evidence}
    return swapped({}, {}, **options)


def halt(reason):
    return dead(reason)._replace(is_halt=True)


def exhausted(reason, calls=(), disruptions=(), defect=""):
    """Return the history of a dead-lettered message. It is redriven unless it is defective."""
    return History(
        [message(1, defect=defect)],
        [] if defect else effects(1),
        verdicts=[dead(reason)],
        evidence=Evidence(calls, disruptions),
    )


def limited(*claimed_at, **options):
    messages = [message(number + 1, group="limited-0") for number in range(len(claimed_at))]
    rows = [Effect(number, at, int(at * 1e6)) for number, at in enumerate(claimed_at, start=1)]
    return History(messages, rows, **options)


def two_limited_calls(second_at, *disruptions, first_end=51, key="concurrency-0", **options):
    """Return the history of two calls with `concurrency=1`. The first is claimed at 50."""
    calls = [
        Call(("id-1",), 1, 50, first_end, token=50_000_000),
        Call(("id-2",), 2, second_at, 60, token=round(second_at * 1_000_000)),
    ]
    messages = [message(number, group=key, order="none") for number in (1, 2)]
    return History(messages, effects(1, 2), evidence=Evidence(calls, disruptions), **options)


def overrun(defect, *disruptions, at=58):
    return History(
        [message(1, defect=defect)],
        [],
        verdicts=[dead("timeout")],
        evidence=Evidence([HUNG], [STALL, *disruptions]),
        overruns=[(1, 7, at)],
    )


def withdrawn(claimed_at, **options):
    rows = [Effect(1, 100, int(claimed_at * 1e6))] if claimed_at else []
    withdrawals = [Withdrawal("id-1", 50, 51)]
    return History([message(1, defect="withdrawn")], rows, withdrawals=withdrawals, **options)


def changed(claimed_at=100, *, due_at=0, seen_at=(), **options):
    rows = [Effect(1, claimed_at + 1, int(claimed_at * 1e6))]
    unchanged = [("id-1", at) for at in seen_at]
    changes = [Change("id-1", 50, 51, due_at)]
    return History([message(1)], rows, changes=changes, unchanged=unchanged, **options)


def held(control, claimed_at, published_at=1, *, end=60, seen_at=math.inf, **options):
    call = Call(("id-1",), pid=7, start=claimed_at, end=100, token=int(claimed_at * 1e6))
    holds = [Hold(control, ["id-1"], requested_at=48, start=50, end=end, seen_at=seen_at)]
    messages = [message(1, due_at=published_at)]
    return History(messages, effects(1), holds=holds, evidence=Evidence([call]), **options)


def cancelled(outcome, *, at=50, due_at=56):
    cancels = [Cancel("id-1", outcome, at, due_at)]
    return History([message(1, defect="withdrawn")], [], cancels=cancels, calm_until=60)


def burst_after_loss(*seen_at, kept=(), seen_group="limited-0", **options):
    """Return a history with a loss at 90, one claim at 95 and eight claims at 100."""
    return limited(
        95,
        *[100] * 8,
        **{"losses": [(90, 91)], **options},
        rate_observations=[RateObservation([seen_group], at, at + 0.1) for at in seen_at],
        kept_at={f"id-{number}": at for number, at in dict(kept).items()},
    )


def ran_after_decline(declined_at, ran_at, **options):
    calls = [Call(("id-1",), 7, at - 0.1, at + 0.1) for at in (declined_at, ran_at)]
    rows = [Effect(1, ran_at)]
    declined = message(1, defect="declined", due_at=max(declined_at, ran_at - 100))
    return History([declined], rows, evidence=Evidence(calls), **options)


def repeated(first_at, second_at, **options):
    return History(ONE, [Effect(1, first_at), Effect(1, second_at)], **options)


def edit_brought_back(ran_at, **options):
    """Return a history in which a superseded message runs after a loss at 95 and its survivor."""
    # The messages in between show that the group doesn't starve.
    rows = [Effect(3, 90), Effect(4, 150), Effect(2, ran_at)]
    messages = [*PLAIN_EDITS, message(4, order="none")]
    return History(messages, rows, is_durable=True, **{"losses": [(95, 96)], **options})


def burst_long_after_loss(at):
    messages = [message(number, group="limited-0", due_at=at) for number in range(1, 9)]
    rows = [Effect(number, at, int(at * 1e6)) for number in range(1, 9)]
    return History(messages, rows, losses=[(90, 91)])


def interleaved(**options):
    return History(TWO, [Effect(1, 51, 50_500_000), Effect(2, 52, 50_000_000)], **options)


SOLO = Call(("id-1",), pid=7, start=50, end=None, crashes=2, token=9)
FINISHED = SOLO._replace(end=50.1)
HUNG = SOLO._replace(crashes=0, timeout=1)
NEIGHBOUR = Call(("id-2",), pid=7, start=49, end=None)
KILL = Disruption("kill", 50.1, 50.1, pid=7)
STALL = Disruption("stall", 50, 50, token=9)
OUTAGE = Disruption("stall", 49, 55)
ORPHAN = Disruption("orphan", 50, 50, pid=7)
CHILDREN = [message(1), message(2, group="a", parent=1), message(3, group="a", parent=1)]
ONE, TWO = [message(1)], [message(1), message(2)]
PLAIN = {"once": False}
EDIT = {"kind": "edit", "coalesces": True}
EDITS = [message(number, **EDIT) for number in (1, 2, 3)]
PLAIN_EDITS = [edit._replace(once=False) for edit in EDITS]
LATE_EDITS = [EDITS[0], EDITS[1]._replace(due_at=50)]
SEPARATED_EDITS = [EDITS[0], message(2), EDITS[2]]
ETA = {"order": "eta", "delay": 5, "due_at": 6}
DELAY = {"order": "delay", "delay": 5, "due_at": 6, "transaction": 1}

VIOLATIONS = {
    "lost": History(TWO, effects(2)),
    "revived task": two_limited_calls(52, withdrawals=[Withdrawal("id-2", 40, 41)]),
    "unlimited equal calls": two_limited_calls(50.5, key="equal-0"),
    "unlimited": two_limited_calls(50.5),
    "starved": History(ONE, [Effect(1, 122)]),
    "starved while other groups progress": History(
        [message(1), message(2, group="other")], [Effect(2, 100), Effect(1, 200)]
    ),
    "starved under load": waiting_under_load(gap_seconds=0.125),
    "starved by repeated stalls": waiting_under_load(gap_seconds=80),
    "starved by a standstill": waiting_under_load(gap_seconds=150),
    "starved in a concurrent group": History(
        [message(1, order="none"), message(2, order="none")], [Effect(2, 100), Effect(1, 200)]
    ),
    "lost without once": History([message(1, **PLAIN)], []),
    "lost dead letter": History(ONE, [], dead_lettered={"id-1": 4}),
    "lost last edit": History(EDITS, effects(2)),
    "lost edit before another topic": History(SEPARATED_EDITS, effects(2, 3)),
    "lost redriven last edit": History(
        EDITS, effects(2), dead_lettered={"id-3": 4}, redrives=[Redrive("group", 5, 5)]
    ),
    "reordered stale edit": History(EDITS, effects(3, 2), rolled_back=[(0, 1), (101, 102)]),
    "reordered by a failover": swapped({}, {}, rolled_back=[(99, 101)]),
    "duplicated": History(TWO, effects(1, 2, 1)),
    "duplicated by a redrive": History(ONE, effects(1, 1), dead_lettered={"id-1": 4}),
    "duplicated in a concurrent group": History([message(1, order="none")], effects(1, 1)),
    "duplicated within the retention": History(ONE, effects(1, 1), unprotected=[(80, 99)]),
    "revived": withdrawn(52),
    "revived by a flush": withdrawn(52, losses=[(49, 53)]),
    "revived despite unrelated rollbacks": withdrawn(60, rolled_back=[(40, 49), (52, 55)]),
    "revived once task despite a rollback": History(
        [message(1, defect="withdrawn")],
        [Effect(1, 52, 49_000_000)],
        withdrawals=[Withdrawal("id-1", 50, 51, is_task=True)],
        rolled_back=[(49, 53)],
        is_durable=True,
    ),
    "late": History([message(1, defect="declined"), message(2)], effects(2, 1)),
    "reverted": changed(seen_at=[52, 49]),
    "reverted due time": changed(52, due_at=56),
    "reverted by a flush": changed(seen_at=[52], losses=[(49, 53)], rolled_back=[(52, 55)]),
    "reordered edit in a durable queue": History(
        EDITS, effects(3, 2), rolled_back=[(99, 101)], is_durable=True
    ),
    "reordered once edit despite a flush": History(
        EDITS, effects(3, 2), losses=[(99, 101)], is_durable=True
    ),
    "reordered edit before a flush": History(
        PLAIN_EDITS, effects(3, 2), losses=[(101, 102)], is_durable=True
    ),
    "reordered edit whose successor follows a flush": History(
        PLAIN_EDITS, effects(3, 2), losses=[(2.1, 2.9)], is_durable=True
    ),
    "reordered edit whose successor follows a failover": History(
        LATE_EDITS, effects(2, 1), rolled_back=[(5, 6)]
    ),
    "reordered edit before another topic despite a failover": History(
        SEPARATED_EDITS, effects(2, 1, 3), rolled_back=[(99, 101)]
    ),
    "reordered edit before a failover": History(
        PLAIN_EDITS, [Effect(3, 50), Effect(2, 100)], rolled_back=[(95, 96)]
    ),
    "reordered last edit despite a flush": swapped(
        EDIT | PLAIN, PLAIN, losses=[(99, 101)], is_durable=True
    ),
    "reordered last edit despite a failover": swapped(EDIT, {}, rolled_back=[(99, 101)]),
    "reordered by a flush": swapped(PLAIN, PLAIN, losses=[(99, 101)], is_durable=True),
    "uncommitted": History(ONE, effects(1, 2)),
    "partial": History(ONE, [Effect(1, 100, is_complete=False)]),
    "early": History([message(1, **DELAY)], [Effect(1, 5.99)]),
    "early although skipped": History([message(1, **DELAY)], [Effect(1, 5)], **redriven(4)),
    "early despite a hold": History([message(1, delay=5, due_at=6)], [Effect(1, 5)]),
    "reordered": swapped({}, {}),
    "reordered without once": swapped(PLAIN, PLAIN),
    "reordered by a dead letter": swapped(
        {}, {}, dead_lettered={"id-2": 4}, redrives=[Redrive("group", 5, 5)]
    ),
    "reordered behind a hold": swapped({"delay": 5, "due_at": 6}, {}),
    "reordered by a scheduled message": swapped({}, ETA),
    "reordered etas": swapped(ETA, ETA | {"due_at": 7}),
    "reordered after an eta was due": swapped(ETA, {"due_at": 7}),
    "reordered equal delays": swapped(DELAY, DELAY),
    "reordered behind a scheduled message": History(
        [message(1, **ETA), message(2), message(3)], effects(3, 2, 1)
    ),
    "unfenced": History(TWO, [Effect(1, 100, token=8), Effect(2, 100, token=7)]),
    "unfenced by a failover": interleaved(rolled_back=[(49, 53)]),
    "unfenced between splits": interleaved(rolled_back=[(40, 49), (53, 55)], is_durable=True),
    "discarded": exhausted("poison"),
    "discarded without a fault": exhausted("poison", [SOLO]),
    "discarded below the crash limit": exhausted("poison", [SOLO._replace(crashes=1)], [KILL]),
    "discarded as a bystander": exhausted("poison", [SOLO, NEIGHBOUR], [KILL]),
    "discarded after a call joined": exhausted(
        "poison", [SOLO, NEIGHBOUR._replace(start=50.05)], [KILL]
    ),
    "discarded in a batch": exhausted(
        "poison", [SOLO._replace(message_ids=("id-1", "id-2"))], [KILL]
    ),
    "discarded for another process": exhausted("poison", [SOLO], [KILL._replace(pid=8)]),
    "discarded for another lease": exhausted("poison", [FINISHED], [STALL._replace(token=8)]),
    "discarded for a later kill": exhausted(
        "poison", [FINISHED], [KILL._replace(start=58, end=58)]
    ),
    "discarded for a later outage": exhausted("poison", [SOLO], [Disruption("stall", 58, 59)]),
    "discarded before it ran alone": exhausted(
        "poison", [SOLO._replace(start=70)], [KILL._replace(start=70, end=70)]
    ),
    "discarded after one timeout": exhausted("poison", [HUNG], [STALL]),
    "discarded without a timeout": exhausted("timeout", [SOLO], [STALL]),
    "discarded within its timeout": exhausted("timeout", [HUNG._replace(end=50.1)], [OUTAGE]),
    "discarded as a timeout after a kill": exhausted("timeout", [HUNG], [KILL]),
    "discarded for a neighbour's defect": exhausted("defective"),
    "discarded for a neighbour's fault": exhausted("injected"),
    "discarded after an earlier skip": History(
        ONE, effects(1), dead_lettered={"id-1": 4}, verdicts=[dead("poison")]
    ),
    "discarded poison that never ran alone": exhausted(
        "poison", [SOLO, NEIGHBOUR], [KILL], "crash"
    ),
    "halted": History(ONE, effects(1), halted={"id-2"}, verdicts=[halt("max_attempts")]),
    "halted as poison": History(ONE, effects(1), halted={"id-1"}, verdicts=[halt("poison")]),
    "mishandled": History([message(1, defect="crash")], []),
    "mishandled with an effect": History(
        [message(1, defect="reject")], effects(1), verdicts=[dead("defective")]
    ),
    "mishandled final timeout": exhausted("poison", [HUNG._replace(crashes=2)], [STALL], "hang"),
    "lost after a timeout": History([message(1, defect="hang_once")], []),
    "leaked": History(CHILDREN, effects(1, 2, 3)),
    "overdue": overrun("hold_gil"),
    "overdue without a supervisor": overrun("hang", ORPHAN),
    "misreported": History(ONE, effects(1), failed_tasks={"id-1": 101}),
    "unthrottled": limited(*[100] * 8),
    "unthrottled slightly": limited(*(100 + number / 3 for number in range(60))),
    "unthrottled after the limit was restored": burst_after_loss(99),
    "unthrottled although kept": burst_after_loss(101, kept=dict.fromkeys(range(2, 10), 89)),
    "unthrottled after a kept message was restored": burst_after_loss(101, kept={1: 89}),
    "unthrottled during a slow restart": burst_after_loss(
        kept=dict.fromkeys(range(1, 10), 89), losses=[(90, 101)]
    ),
    "unthrottled before a loss": burst_after_loss(losses=[(101, 102)]),
    "unthrottled after a snapshot with the limit": burst_after_loss(
        92, 101, losses=[(90, 91), (96, 98)], rolled_back=[(96.1, 97)]
    ),
    "unpaused": held("pause", 55),
    "unpaused by a flush": held("pause", 55, losses=[(49, 53)]),
    "unpaused new message and a later flush": held("pause", 55, published_at=49, losses=[(51, 53)]),
    "unpaused new message after an earlier flush": held(
        "pause", 55, published_at=49, losses=[(45, 47)]
    ),
    "unpaused by a later snapshot": held("pause", 55, rolled_back=[(51, 53)]),
    "unstopped": held("stop", 55, losses=[(51, 53)]),
    "uncancelled": cancelled("False"),
    "uncancelled with an error": cancelled("ServerUnavailable()"),
    "restored": History([], [], restores=[("Restored 1", 59)], calm_until=60),
}
VALID = {
    "in order": History(reversed(TWO), effects(1, 2)),
    "slot reused": two_limited_calls(51.1),
    "slot of a killed call": two_limited_calls(50.5, first_end=None),
    "slot of an expired lease": two_limited_calls(53, first_end=55),
    "slot released": two_limited_calls(50.5, Disruption("release", 50.2, 50.2, token=50_000_000)),
    "slot lost with the data": two_limited_calls(50.5, losses=[(50.2, 50.3)]),
    "waiting while everything is slow": waiting_under_load(gap_seconds=2),
    "waiting for a slot": History(
        [message(1, order="none"), message(2, order="none")], [Effect(1, 100), Effect(2, 200)]
    ),
    "waiting behind its group": History(TWO, [Effect(1, 100), Effect(2, 200)]),
    "waiting behind a dead letter": History(
        [message(1, defect="reject"), message(2)], [Effect(2, 170)], verdicts=[dead("defective")]
    ),
    "waiting until it is due": History([message(1, delay=500, due_at=500)], [Effect(1, 600)]),
    "waiting for an operator": History([message(1, group="paused-1")], [Effect(1, 600)]),
    "repeated without once": History([message(1, **PLAIN), message(2)], effects(1, 2, 1)),
    "repeated beyond the retention": History(ONE, effects(1, 1), unprotected=[(99, 101)]),
    "held message skipped and redriven": History(
        [message(1, delay=5, due_at=6)], [Effect(1, 5)], **redriven(4)
    ),
    "superseded": History(EDITS, effects(3)),
    "superseded after a redrive": History(SEPARATED_EDITS, effects(2, 3), **redriven(4)),
    "edit restored by a failover": History(EDITS, effects(3, 2), rolled_back=[(99, 101)]),
    "edit sent again by a stalled process": History(
        [*PLAIN_EDITS[:2], message(3, due_at=97)],
        [Effect(2, 90), Effect(3, 98, 97_500_000), Effect(1, 99)],
        losses=[(95, 96)],
        is_durable=True,
    ),
    "edit restored after a flush": History(
        PLAIN_EDITS,
        [Effect(3, 90), Effect(2, 100), Effect(3, 101)],
        losses=[(95, 96)],
        is_durable=True,
    ),
    "edit restored while its survivor was running": History(
        PLAIN_EDITS,
        [Effect(3, 97, 94_000_000), Effect(2, 100), Effect(3, 101)],
        losses=[(95, 96)],
        is_durable=True,
    ),
    "different groups": swapped({}, {"group": "other"}),
    "concurrent group": swapped({"order": "none"}, {"order": "none"}),
    "redriven": swapped({}, {}, verdicts=[dead("skipped")], **redriven(4, 61)),
    "killed in quarantine": exhausted("poison", [SOLO, NEIGHBOUR._replace(end=49.9)], [KILL]),
    "alone in its process": exhausted("poison", [SOLO, NEIGHBOUR._replace(pid=8)], [KILL]),
    "reused pid": exhausted("poison", [SOLO, NEIGHBOUR._replace(start=1)], [KILL]),
    "settlement lost in quarantine": exhausted("poison", [FINISHED], [OUTAGE]),
    "overtaken after an excused verdict": swapped(
        {},
        {},
        verdicts=[dead("poison")],
        evidence=Evidence([SOLO], [KILL]),
        redrives=[Redrive("group", 61, 61)],
    ),
    "timed out at the crash limit": exhausted("poison", [HUNG._replace(crashes=2, end=52)]),
    "timed out on a slow machine": exhausted("timeout", [HUNG._replace(end=51.5)]),
    "timed out in an outage": exhausted("timeout", [HUNG], [OUTAGE]),
    "rejected": exhausted("defective", defect="reject"),
    "poison": exhausted("poison", [SOLO], [KILL], "crash"),
    "final timeout": exhausted("timeout", [HUNG], [STALL], "hang"),
    "killed before its final timeout": exhausted(
        "poison", [HUNG._replace(crashes=2)], [STALL, KILL], "hang"
    ),
    "GIL held in quarantine": exhausted("poison", [HUNG._replace(crashes=2)], [STALL], "hold_gil"),
    "GIL held without a supervisor": overrun("hold_gil", ORPHAN),
    "deliberate halt": History(ONE, effects(1), halted={"id-1"}, verdicts=[halt("max_attempts")]),
    "published once": History(CHILDREN[:2], effects(1, 2)),
    "leased on two primaries": interleaved(rolled_back=[(49, 53)], is_durable=True),
    "task without a token": History(TWO, [Effect(1, 100, token=8), Effect(2, 100)]),
    "skipped task": History(ONE, effects(1), failed_tasks={"id-1": 101}, **redriven(4, 102)),
    "within the rate": limited(100, *(100 + number / 2 for number in range(60))),
    "rate limiter rolled back": limited(*[100] * 8, rolled_back=[(99, 101)]),
    "new messages before the limit was restored": burst_after_loss(89, 90.5, 101),
    "kept only after the loss": burst_after_loss(101, kept=dict.fromkeys(range(1, 10), 92)),
    "only another group's limit was restored": burst_after_loss(99, seen_group="limited-1"),
    "snapshot without the limit": burst_after_loss(94, 101, rolled_back=[(92, 97)]),
    "one more burst for each loss": burst_after_loss(
        kept=dict.fromkeys(range(1, 10), 89), losses=[(99, 101), (99.5, 101)]
    ),
    "claimed before a stop": held("stop", 49),
    "claimed after a resume": held("pause", 61),
    "published after a pause was flushed": held("pause", 55, published_at=49, losses=[(48.5, 49)]),
    "pause rolled back": held("pause", 55, rolled_back=[(47, 49)]),
    "cancelled": cancelled("True"),
    "not cancelled after a fault": cancelled("False", at=61, due_at=66),
    "not cancelled when due": cancelled("False", at=57),
    "restored after a fault": History([], [], restores=[("Restored 1", 61)], calm_until=60),
    "withdrawn": withdrawn(None),
    "claimed before its withdrawal": withdrawn(50.5),
    "withdrawal rolled back": withdrawn(60, rolled_back=[(49, 53)]),
    "changed": changed(56, due_at=56, seen_at=[49, 50.5]),
    "claimed before it was postponed": changed(50.5, due_at=56),
    "postponed, skipped and redriven": changed(52, due_at=56, **redriven(4)),
    "change rolled back": changed(52, due_at=56, seen_at=[52], rolled_back=[(49, 53)]),
    "eta not yet due": swapped(ETA, {}),
    "hold published before an eta": swapped(ETA, {"delay": 5, "due_at": 7}),
    "shorter delay": swapped(DELAY, DELAY | {"delay": 1}),
    "delay from a slow commit": swapped(DELAY, {"due_at": 50}),
    "due time rounded": History([message(1, **ETA)], [Effect(1, 5.999)]),
}
STALLED = {"unprotected": [(890, 900)]}
FLUSHED = {"published_at": 49, "losses": [(48.5, 49)], "end": 5000}
SKIPPED_HOLD = [message(1, delay=5, due_at=6)]
AT_CRASH_LIMIT = HUNG._replace(crashes=2, end=52)
EXEMPTED = {
    "inbox record pruned before a failover": {
        "inside": [
            ran_after_decline(895, 1010, **STALLED),
            repeated(100, 220, unprotected=[(99, 101)]),
        ],
        "outside": [
            ran_after_decline(4, 5, **STALLED),
            ran_after_decline(889, 895, **STALLED),
            ran_after_decline(901, 910, **STALLED),
            ran_after_decline(899, 1021, **STALLED),
            repeated(98, 110, unprotected=[(99, 101)]),
            repeated(100, 222, unprotected=[(99, 101)]),
        ],
    },
    "dead letter overtaken": {
        "inside": [
            swapped({}, {}, **redriven(99)),
            swapped({}, {"due_at": 49}, **redriven(4, 50)),
            swapped({}, {"due_at": 80}, dead_lettered={"id-1": 4}, losses=[(50, 51)]),
            ran_after_decline(4, 10, **redriven(9)),
            skipped_beside_call(59, 101),
            VALID["overtaken after an excused verdict"],
        ],
        "outside": [
            swapped({}, {}, **redriven(101)),
            swapped({}, {"due_at": 51}, **redriven(4, 50)),
            swapped({}, {"due_at": 82}, dead_lettered={"id-1": 4}, losses=[(50, 51)]),
            swapped({}, {}, **redriven(4, 3)),
            swapped({}, {}, **redriven(4, 101)),
            swapped({}, {}, **redriven(4, 50, group="other")),
            ran_after_decline(4, 10, **redriven(11)),
            ran_after_decline(4, 10, **redriven(9, 11)),
            skipped_beside_call(61, 101),
            skipped_beside_call(59, 99),
            swapped(
                {},
                {},
                verdicts=[Verdict("id-1", "poison", at=102)],
                evidence=Evidence([SOLO._replace(start=101)], [Disruption("kill", 101, 101, 7)]),
                redrives=[Redrive("group", 99, 103)],
            ),
        ],
    },
    "dead letter superseded after a redrive": {
        "inside": [History(SEPARATED_EDITS, effects(2, 3), **redriven(99))],
        "outside": [
            History(SEPARATED_EDITS, effects(2, 3), **redriven(*times))
            for times in ((101, 101), (99, 101), (99, 98))
        ],
    },
    "dead letter due at once": {
        "inside": [
            History(SKIPPED_HOLD, [Effect(1, 5)], **redriven(4.9)),
            changed(52, due_at=56, **redriven(52)),
        ],
        "outside": [
            History(SKIPPED_HOLD, [Effect(1, 5)], **redriven(5.1)),
            History(SKIPPED_HOLD, [Effect(1, 5)], **redriven(4.9, 5.1)),
            changed(52, due_at=56, **redriven(54)),
        ],
    },
    "committed task dead-lettered": {
        "inside": [
            History(ONE, effects(1), failed_tasks={"id-1": at}, **redriven(8, 20)) for at in (9, 22)
        ],
        "outside": [
            History(ONE, effects(1), failed_tasks={"id-1": at}, **redriven(8, 20)) for at in (7, 24)
        ],
    },
    "healthy message crashed by a fault": {
        "inside": [exhausted("poison", [FINISHED], [Disruption("kill", 53, 53, pid=7)])],
        "outside": [
            exhausted("poison", [FINISHED], [Disruption("kill", at, at, pid=7)])
            for at in (46.9, 53.2)
        ],
    },
    "healthy message timed out": {
        "inside": [
            exhausted("timeout", [HUNG._replace(end=50.8)]),
            exhausted("timeout", [HUNG], [Disruption("stall", 52.9, 55)]),
        ],
        "outside": [
            exhausted("timeout", [HUNG._replace(end=50.7)]),
            exhausted("timeout", [HUNG], [Disruption("stall", 53.1, 55)]),
        ],
    },
    "hanging message crashed by a fault": {
        "inside": [exhausted("poison", [AT_CRASH_LIMIT], [Disruption("kill", 54, 54, 7)], "hang")],
        "outside": [exhausted("poison", [AT_CRASH_LIMIT], [Disruption("kill", 56, 56, 7)], "hang")],
    },
    "GIL held without a supervisor": {
        "inside": [overrun("hold_gil", ORPHAN, at=79)],
        "outside": [overrun("hold_gil", ORPHAN, at=at) for at in (49, 81)],
    },
    "action rolled back": {
        "inside": [
            withdrawn(60, rolled_back=[(50.9, 53)]),
            changed(seen_at=[52], rolled_back=[(40, 50.1)]),
        ],
        "outside": [
            withdrawn(60, rolled_back=[(40, 49.9), (51.1, 53)]),
            changed(seen_at=[52], rolled_back=[(40, 49.9), (51.1, 53)]),
        ],
    },
    "leases on two primaries": {
        "inside": [interleaved(rolled_back=[(51.9, 53)], is_durable=True)],
        "outside": [interleaved(rolled_back=[(40, 49.9), (52.1, 53)], is_durable=True)],
    },
    "superseded message brought back": {
        "inside": [edit_brought_back(215), VALID["edit restored by a failover"]],
        "outside": [edit_brought_back(217), edit_brought_back(215, losses=[(216, 217)])],
    },
    "new message before a control was back": {
        "inside": [held("pause", 78, **FLUSHED), held("pause", 54, seen_at=55, **FLUSHED)],
        "outside": [
            held("pause", 80, **FLUSHED),
            held("pause", 4000, **FLUSHED),
            held("pause", 56, seen_at=55, **FLUSHED),
            held("pause", 55, published_at=49, losses=[(47, 47.9), (50.1, 51)]),
            held("stop", 55, published_at=47.9, losses=[(48.5, 49)]),
        ],
    },
    "control rolled back": {
        "inside": [
            held("pause", 78, end=5000, rolled_back=[(47, 49)]),
            held("pause", 58, seen_at=55, rolled_back=[(54, 57)], **FLUSHED),
        ],
        "outside": [
            held("pause", 80, end=5000, rolled_back=[(47, 49)]),
            held("pause", 55, rolled_back=[(40, 47.9), (50.1, 53)]),
            held("pause", 58, seen_at=55, rolled_back=[(56, 57)], **FLUSHED),
        ],
    },
    "rate limit not yet restored": {
        "inside": [burst_after_loss(100.1), burst_long_after_loss(210)],
        "outside": [burst_after_loss(99.8), burst_long_after_loss(212)],
    },
    "usage of a rate limit lost": {
        "inside": [
            VALID["one more burst for each loss"],
            limited(*[100] * 5, *[100.1] * 5, rolled_back=[(100.04, 100.06)]),
        ],
        "outside": [
            burst_after_loss(
                kept=dict.fromkeys(range(1, 10), 89), losses=[(99, 99.9), (99.5, 99.9)]
            ),
            limited(*[100] * 5, *[100.1] * 5, rolled_back=[(100.14, 100.16)]),
        ],
    },
    "call without its slot": {
        "inside": [VALID["slot released"], two_limited_calls(50.5, losses=[(53.4, 54)])],
        "outside": [
            two_limited_calls(50.5, Disruption("release", 54.1, 54.1, token=50_000_000)),
            two_limited_calls(50.5, losses=[(49, 49.9), (53.6, 54)]),
        ],
    },
    "slow machine": {
        "inside": [waiting_under_load(gap_seconds=0.14)],
        "outside": [waiting_under_load(gap_seconds=0.13), VIOLATIONS["starved by a standstill"]],
    },
}
"""For each exemption, histories just inside and just outside its window of time."""


@pytest.mark.parametrize("exemption", EXEMPTIONS, ids=lambda exemption: exemption.name)
def test_exemption_only_applies_within_its_window(exemption):
    histories = EXEMPTED[exemption.name]
    for number, history in enumerate(histories["inside"]):
        assert (find_violations(history), history.exempted[exemption] > 0) == ({}, True), number
    for number, history in enumerate(histories["outside"]):
        assert (len(find_violations(history)), history.exempted[exemption]) == (1, 0), number


def test_dead_letter_is_only_overtaken_until_it_is_back():
    messages = [message(1), message(2), message(3, due_at=51)]
    history = History(messages, effects(2, 3, 1), **redriven(4, 50))

    assert find_violations(history) == {"reordered": [f"{messages[2]} overtook {messages[0]}"]}


def test_exemptions_are_not_counted_without_a_violation():
    faults = {"losses": [(0, 200)], "rolled_back": [(0, 200)], "unprotected": [(0, 200)]}
    histories = [
        History(TWO, effects(1, 2), dead_lettered={"id-1": 4}, is_durable=True, **faults),
        withdrawn(None, **faults),
        changed(56, due_at=56, **faults),
        held("pause", 61, **faults),
        limited(100, 101, **faults),
        two_limited_calls(51.1, **faults),
    ]

    assert [(find_violations(item), item.exempted.total()) for item in histories] == [({}, 0)] * 6


@pytest.mark.parametrize("case", VIOLATIONS)
def test_oracle_reports_only_the_expected_violation(case):
    assert list(find_violations(VIOLATIONS[case])) == [case.split()[0]]


def test_every_oracle_check_has_a_test_case():
    assert set(CHECKS) <= set(VIOLATIONS)


@pytest.mark.parametrize("case", VALID)
def test_oracle_accepts_documented_behaviour(case):
    assert find_violations(VALID[case]) == {}


def test_oracle_uses_the_default_crash_limit():
    assert RetryPolicy().max_crashes == CRASH_LIMIT


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="requires the PostgreSQL server")
@requires_linux("finding PostgreSQL's processes in /proc")
def test_database_crash_loses_only_unflushed_commits():
    with running_database(wal_writer_delay="10s", autovacuum="off") as database:
        with connect(database.settings()) as connection:
            connection.execute("CREATE TABLE numbers AS SELECT 0 AS number")
        # PostgreSQL occasionally writes its buffers early, so several crashes may be needed.
        for number in range(1, 11):
            with connect(database.settings()) as connection:
                connection.execute("UPDATE numbers SET number = %s", [number])
                connection.execute("SET synchronous_commit = off; UPDATE numbers SET number = -1")
                database.crash()
            database.start()
            with connect(database.settings()) as connection:
                [(found,)] = connection.execute("SELECT number FROM numbers")
            if found != -1:
                break
    assert found == number


def test_violation_fails_the_run():
    assert summarize({"faults.kill": 1}, {})["ok"]
    assert not summarize({"faults.kill": 1}, {"lost": ["1 had no effect"]})["ok"]


def test_run_fails_if_a_feature_was_never_exercised():
    verdict = summarize({"faults.kill": 1, "messages.batch": 0}, {})
    assert (verdict["ok"], verdict["never_exercised"]) == (False, ["messages.batch"])


@pytest.mark.long
@pytest.mark.extended  # A failure can't be replayed, so CI runs the simulator instead.
@pytest.mark.timeout(0)
@pytest.mark.skipif(not find_program("initdb"), reason="requires the PostgreSQL server")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param(["--seconds=10", "--only=mix"], id="confirmed"),
        pytest.param(["--seconds=10"], id="with interruptions"),
        pytest.param(
            ["--seconds=1", "--durable"],
            id="durable",
            marks=pytest.mark.skipif(not is_available("valkey"), reason="requires Valkey"),
        ),
    ],
)
@requires_linux("injecting faults into processes")
def test_short_run_passes_with_full_coverage(options):
    pytest.importorskip("psycopg")
    command = [sys.executable, "-m", "proof.commits", "--seed=1", "--quick", *options]
    result = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    # The report is long, so start with the part that says what failed.
    counts, heading, verdict = result.stdout.partition('"never_exercised"')
    assert result.returncode == 0, heading + verdict + result.stderr + counts
    assert json.loads(result.stdout)["committed"] > 0

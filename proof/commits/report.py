"""Collect a run's results from the database and the recorded events.

Events named "section.name" are counted. The others are:

    violation         check, text: a process detected a violation
    dead_lettered     id: the message is about to be rejected or skipped
    halted            id: the message is about to halt its group
    verdict           the fields of `history.Verdict`
    redriven          the fields of `history.Redrive`
    call_started      call, ids, crashes, token, timeout: a handler call began
    call_ended        call: the call with this number in the same process ended
    disruption        the fields of `evidence.Disruption`, with `target` instead of `pid`
    overrun           number: the message ran on long after its timeout
    task_failed       id: a committed `once` task was reported as FAILED
    rolled_back       start, end: a failover or snapshot lost the writes made during this period
    loss              start, end: Redis lost data during this period
    rates_seen        the fields of `history.RateObservation`
    kept              ids, at: these rate-limited messages had been kept
    held              the fields of `history.Hold`
    cancel            the fields of `history.Cancel`
    restored          text, at: messages were restored
    withdrawn         the fields of `history.Withdrawal`
    changed           the fields of `history.Change`
    unchanged         message_id, at: the message still had its original payload or due time
    fault_started     name, at: a fault began
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from django.apps import apps
from django.db.models import Count, Exists, OuterRef

from proof.commits import history, oracle
from proof.commits.cancels import MODES as CANCEL_MODES
from proof.commits.evidence import Call, Disruption, Evidence
from proof.commits.exemptions import EXEMPTIONS
from proof.commits.handler_faults import HANDLER_FAULTS
from proof.commits.limited_tasks import EQUAL
from proof.commits.message_kinds import ACTION_KINDS, FORWARDED, KINDS
from proof.commits.models import Effect, Publication
from proof.commits.operator import ACTIONS
from proof.commits.settings import INBOX_RETENTION_SECONDS, PRUNES_INBOX, SENDS_IN_BACKGROUND
from proof.commits.state import CONFIG
from proof.commits.verdict import summarize
from proof.event_log import LogEvent, read_records


def count_exercised(faults: Iterable[str], *, is_quick: bool) -> dict[str, int]:
    """Return how many times each required feature and fault was exercised."""
    records = read_records(CONFIG.records)
    counts = Counter(record.event for record in records)
    for kind, count in Publication.objects.values_list("kind").annotate(Count("pk")):
        counts[f"messages.{kind}"] = count
    counts["coalescing.superseded"] = _count_superseded()
    counts["coalescing.equal_calls"] = _count_merged_calls(records)
    counts["rates.over_burst"] = _count_over_burst()
    required = {
        "messages": [kind.name for kind in (*KINDS, FORWARDED)],
        "rollbacks": ["transaction", "savepoint"],
        "handlers": [
            *HANDLER_FAULTS,
            "fail_without_once",
            "decline",
            "batch_of_several",
            "mixed_batch",
            "fault_in_mixed_batch",
            "fail_in_gather",
            "reject_in_batch",
            "reject_in_mixed_batch",
        ],
        "middleware": ["fail_before_write", "fail_after_handler"],
        "tasks": ["successful"],
        "rates": ["over_burst"],
        "coalescing": ["superseded", "equal_calls"],
        "operator": ACTIONS,
        "faults": faults,
        "reshards": ["grow", "shrink"],
    }
    if PRUNES_INBOX:
        required["inbox"] = ["pruned"]
        counts["inbox.pruned"] = _count_pruned()
    if CONFIG.has_losses:
        # The quick run without losses already covers the other features.
        required = {"faults": faults} if is_quick else required
        required["actions"] = ACTION_KINDS
        required.setdefault("handlers", ["decline"])
    if SENDS_IN_BACKGROUND:
        required["publishers"] = ["background"]
    if CONFIG.is_durable:
        required["database"] = ["long_snapshots", "crashes", "lost_moves"]
        required["cancels"] = ["without_faults", *dict.fromkeys(CANCEL_MODES)]
        required["controls"] = ["pause_across_loss", "stop_across_loss", "rate_across_loss"]
        counts.update(_list_durable_coverage(records))
    keys = [f"{section}.{name}" for section, names in required.items() for name in names]
    return {key: counts[key] for key in keys}


def build_report(faults: Iterable[str], *, is_quick: bool) -> dict[str, Any]:
    """Verify the handlers' writes and return the result. All processes must have exited."""
    records = read_records(CONFIG.records)

    def events(name: str) -> list[Any]:
        return [record.fields for record in records if record.event == name]

    def first_times(name: str) -> dict[str, float]:
        named = [record for record in reversed(records) if record.event == name]
        return {record.fields["id"]: record.wall_ns / 1e9 for record in named}

    publications = list(Publication.objects.values_list(*history.Publication._fields))
    effects = list(Effect.objects.order_by("pk").values_list(*history.Effect._fields))
    tables = {"publications": publications, "effects": effects}
    (Path(CONFIG.folder) / "tables.json").write_text(json.dumps(tables))
    run = history.History(
        map(history.Publication._make, publications),
        list(map(history.Effect._make, effects)),
        dead_lettered=first_times("dead_lettered"),
        halted={event["id"] for event in events("halted")},
        verdicts=[history.Verdict(**event) for event in events("verdict")],
        redrives=[history.Redrive(**event) for event in events("redriven")],
        evidence=Evidence(
            _read_calls(records),
            [Disruption(pid=event.pop("target"), **event) for event in events("disruption")],
        ),
        failed_tasks=first_times("task_failed"),
        overruns=[
            (record.fields["number"], record.pid, record.wall_ns / 1e9)
            for record in records
            if record.event == "overrun"
        ],
        rolled_back=[(event["start"], event["end"]) for event in events("rolled_back")],
        losses=[(event["start"], event["end"]) for event in events("loss")],
        rate_observations=[history.RateObservation(**event) for event in events("rates_seen")],
        kept_at={key: event["at"] for event in reversed(events("kept")) for key in event["ids"]},
        holds=[history.Hold(**event) for event in events("held")],
        cancels=[history.Cancel(**event) for event in events("cancel")],
        restores=[(event["text"], event["at"]) for event in events("restored")],
        calm_until=_get_first_fault_time(records),
        withdrawals=[history.Withdrawal(**event) for event in events("withdrawn")],
        changes=[history.Change(**event) for event in events("changed")],
        unchanged=[(event["message_id"], event["at"]) for event in events("unchanged")],
        is_durable=CONFIG.is_durable,
        unprotected=[
            (event["start"] - INBOX_RETENTION_SECONDS, event["end"] - INBOX_RETENTION_SECONDS)
            for event in events("rolled_back")
            if PRUNES_INBOX and event["end"] - event["start"] > INBOX_RETENTION_SECONDS
        ],
    )
    violations = oracle.find_violations(run)
    for event in events("violation"):
        violations.setdefault(event["check"], []).append(event["text"])
    longest_wait, slowest = max(oracle.measure_waits(run), default=(0, ""))
    return {
        "committed": len(publications),
        "effects": len(effects),
        "dead_lettered": len(run.dead_since),
        "dead_letter_reasons": _count_reasons(run),
        "exemptions": {exemption.name: run.exempted[exemption] for exemption in EXEMPTIONS},
        "failovers_beyond_retention": len(run.unprotected),
        "long_snapshots": events("database.long_snapshots"),
        "longest_wait_seconds": round(longest_wait, 1),
        "longest_wait_message": str(slowest),
        **summarize(count_exercised(faults, is_quick=is_quick), violations),
    }


def _get_first_fault_time(records: Iterable[LogEvent]) -> float:
    starts = (record.fields["at"] for record in records if record.event == "fault_started")
    return min(starts, default=math.inf)


def _list_durable_coverage(records: Sequence[LogEvent]) -> Iterator[str]:
    """Yield a key for each cancel before the faults, and each control that a loss has tested."""
    calm_until = _get_first_fault_time(records)
    losses = [record.fields["start"] for record in records if record.event == "loss"]
    for record in records:
        fields = record.fields
        if record.event == "cancel" and fields["at"] < calm_until:
            yield "cancels.without_faults"
        if record.event == "held" and any(fields["start"] < at < fields["end"] for at in losses):
            yield f"controls.{fields['control']}_across_loss"


def _read_calls(records: Iterable[LogEvent]) -> list[Call]:
    calls: list[Call] = []
    indexes: dict[tuple[int, int], int] = {}
    for record in records:
        fields, at = record.fields, record.wall_ns / 1e9
        if record.event == "call_started":
            indexes[record.pid, fields["call"]] = len(calls)
            details = {name: fields[name] for name in ("crashes", "token", "timeout")}
            calls.append(Call(tuple(fields["ids"]), record.pid, at, None, **details))
        elif record.event == "call_ended":
            index = indexes.pop((record.pid, fields["call"]))
            calls[index] = calls[index]._replace(end=at)
    return calls


def _count_reasons(run: history.History) -> dict[str, int]:
    """Count dead-lettered messages by "defect: reason", which shows how many were excused."""
    defects = {message_id: message.defect for message_id, message in run.by_id.items()}
    letters = {verdict[:2] for verdict in run.verdicts if not verdict.is_halt}
    labels = (f"{defects.get(message_id) or 'healthy'}: {reason}" for message_id, reason in letters)
    return dict(sorted(Counter(labels).items()))


def _count_superseded() -> int:
    effects = Effect.objects.filter(number=OuterRef("number"))
    return Publication.objects.filter(~Exists(effects), coalesces=True).count()


def _count_merged_calls(records: Iterable[LogEvent]) -> int:
    """Count the equal calls that had an effect without running."""
    effects = Effect.objects.filter(number=OuterRef("number"))
    applied = Publication.objects.filter(Exists(effects), group__startswith=EQUAL)
    started = {message_id for call in _read_calls(records) for message_id in call.message_ids}
    return len(set(applied.values_list("message_id", flat=True)) - started)


def _count_over_burst() -> int:
    """Count the commits that gave a rate-limited group more messages than it may handle at once."""
    commits = Publication.objects.filter(group__startswith="limited-").values(
        "group", "transaction"
    )
    return commits.annotate(size=Count("pk")).filter(size__gt=oracle.RATE_BURST).count()


def _count_pruned() -> int:
    # Count inbox records last, so that messages handled between the queries don't appear pruned.
    handled = Effect.objects.filter(token__gt=0).values("number").distinct().count()
    return max(0, handled - apps.get_model("groupqueue_outbox.InboxRecord").objects.count())

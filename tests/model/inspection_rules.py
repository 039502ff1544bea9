"""Steps that compare the results of inspection scripts with the model."""

from __future__ import annotations

from typing import Any, TypeVar, cast

from hypothesis import strategies as st

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.group_ranking import rank_groups
from groupqueue.core.inspection.message_finder import find
from groupqueue.core.operations.integrity import audit_queue, repair_queue
from groupqueue.core.shard_router import Shards
from tests.model.base_rules import WORKERS, BaseRules, choices, step
from tests.model.invariants import get_message_id, to_text
from tests.model.state import Group

T = TypeVar("T")

INSPECTIONS = (
    *("peek", "explain", "message_status", "list_scheduled", "letters", "audit_log", "jobs"),
    *("held", "survey", "inspect", "integrity", "repair", "errors", "trend", "find", "rank"),
    *("scan_ids", "scan_messages", "lookup", "sample", "running", "late", "leased", "expired"),
    *("were_redriven", "find_steps"),
)


class InspectionRules(BaseRules):
    """Steps that query the queue and must not change it."""

    @step(action_index=choices, target_index=choices, page_size=st.integers(1, 3))
    def inspect(self, *, action_index: int, target_index: int, page_size: int) -> None:
        """Run one inspection, using a small page size to exercise pagination."""
        self._run_inspection(
            self._pick_uniformly(INSPECTIONS, action_index),
            self._pick_group(target_index),
            page_size,
        )

    def _run_inspection(self, script: str, name: str, page_size: int) -> None:
        getattr(self, f"_check_{script}")(name, page_size)

    def _check_running(self, _: str, page_size: int) -> None:
        expected = [
            [b"", self.model.workers.get(worker, {}).get("running", "").encode()]
            for worker in WORKERS
        ]
        call = calls.inspection.running(self.prefix, WORKERS, max_bytes=page_size)
        assert self.transport.perform(call) == expected

    def _check_late(self, _name: str, _page_size: int) -> None:
        first = self.transport.perform(calls.inspection.late(self.prefix, 0))
        call = calls.inspection.late(self.prefix, 0, "groups", groups=first.deferred)
        rows = first.rows + self.transport.perform(call).rows
        names = [to_text(calls.common.pairs_to_dict(row[0])["group"]) for row in rows]
        assert len(names) == len(set(names))
        assert set(names) >= {key for key, group in self.model.groups.items() if group.lease}
        for name, (row, tail, _depth, head, arrivals) in zip(names, rows, strict=True):
            group = self.model.groups[name]
            assert calls.common.pairs_to_dict(row)["depth"] == len(group.messages)
            assert 0 <= arrivals < len(group.messages)
            assert get_message_id(tail) == group.messages[-1].id
            assert not head or get_message_id(head) == group.head.id

    def _check_expired(self, _name: str, _page_size: int) -> None:
        _now_ms, fields = self.transport.perform(calls.inspection.expired(self.prefix, list))
        stored = self.redis.hgetall(f"{self.prefix}:work:0")
        assert dict(zip(fields[::2], fields[1::2], strict=True)) == stored

    def _check_leased(self, name: str, _: int) -> None:
        [rows] = self.transport.perform(calls.inspection.leased(self.prefix, [name]))
        actual = [
            (int(token), to_text(worker), get_message_id(head)) for token, worker, head in rows
        ]
        assert sorted(actual) == sorted(
            (group.lease.token, group.lease.worker, group.head.id)
            for group in self.model.with_subgroups(name)
            if group.lease and group.lease.size == 1
        )

    def _check_peek(self, name: str, page_size: int) -> None:
        model = self.model
        depth, ids = model.depth(name), list[str]()
        for start in range(0, depth + 1, page_size):
            call = calls.inspection.peek(self.prefix, name, start, page_size, _raw_reply)
            total, elements = self.transport.perform(call)
            assert total == depth
            assert len(elements) == min(page_size, depth - start)
            ids += map(get_message_id, elements)
        subgroup_ids = [group.head.id for group in model.get_subgroups(name)]
        waiting = [m.id for m in model.groups[name].messages] if name in model.groups else []
        assert sorted(ids[: len(subgroup_ids)]) == sorted(subgroup_ids)
        assert ids[len(subgroup_ids) :] == waiting

    def _check_explain(self, name: str, page_size: int) -> None:
        actual = self.transport.perform(
            calls.inspection.explain(self.prefix, name, calls.common.pairs_to_dict)
        )
        self._check_row(actual["group"], name)
        assert bool(actual["stopped"]) == self.model.is_stopped
        failure = self.model.failed_groups.get(name)
        assert to_text(actual["cascade"]) == (
            f"{len(failure.ids)} {failure.head_id}" if failure else ""
        )

    def _check_row(self, row: list[Any], name: str) -> None:
        """Compare a group summary with the model; see describe_group in inspection/_rows.lua."""
        model = self.model
        group = model.groups.get(name) or Group(name, name, 0, [], 0)
        subgroups = model.get_subgroups(name)
        actual = {
            key: value if isinstance(value, int) else to_text(value)
            for key, value in calls.common.pairs_to_dict(row).items()
        }
        lease, suspensions = group.lease, model.suspensions
        assert (actual["group"], actual["depth"]) == (name, len(group.messages))
        if group.messages:
            assert (actual["tier"], actual["head"][:32]) == (str(group.tier), group.head.id)
            assert actual["is_holding"] == (group.head.id in model.held_messages)
        assert actual["token"] == (str(lease.token) if lease else "")
        assert (actual["left_ms"] > 0) == bool(lease)
        assert actual["holder"] == (lease.worker if lease else "")
        assert actual["deliveries"] == str(group.deliveries or "")
        assert actual["failures"] == str(group.failures)
        assert actual["error"] == (group.error or "")
        assert bool(actual["paused"]) == (name in suspensions)
        in_flight = sum(subgroup.has_slot for subgroup in subgroups)
        halted = sum(subgroup.key in suspensions for subgroup in subgroups)
        counts = (model.widths.get(name, 0), in_flight, len(subgroups), halted)
        assert tuple(actual[key] for key in ("width", "in_flight", "started", "halted")) == counts

    def _check_message_status(self, name: str, _: int) -> None:
        model = self.model
        expected = [
            (message.id, self._get_expected_status(group, position))
            for group in model.with_subgroups(name)
            for position, message in enumerate(group.messages)
        ]
        expected += [
            (message.id, "waiting") for message in model.scheduled.values() if message.group == name
        ]
        expected += [
            (dead_letter.message.id, "gone")
            for dead_letter in model.dead
            if dead_letter.group == name
        ]
        expected.append(("0" * 32, "gone"))
        messages = [(name, message_id) for message_id, _ in expected]
        assert self.transport.perform(calls.history.open_receipts(self.prefix, messages)) == len(
            messages
        )
        rows = self.transport.perform(calls.inspection.message_status(self.prefix, messages))
        for (status, _), (message_id, expected_status) in zip(rows, expected, strict=True):
            # If a dead letter has a receipt, the receipt must report the same outcome.
            is_dead = any(letter.message.id == message_id for letter in model.dead)
            assert to_text(status) in (
                ("gone", "dead", "skipped") if is_dead else [expected_status]
            )

    def _get_expected_status(self, group: Group, position: int) -> str:
        """Return the status that `message_status` should report for the message at `position`."""
        if group.lease and position < group.lease.size:
            return "trying"
        suspension = self.model.suspensions.get(group.key)
        if position or group.lease:
            return "waiting"
        if suspension and suspension.halted == "redriven":  # The halt is a later message's.
            return "waiting"
        is_halted = suspension and suspension.halted
        if group.head.id in self.model.cancelled_tasks and not is_halted:
            return "handled" if self.model.has_succeeded.get(group.head.id) else "cancelled"
        return (
            "halted"
            if suspension and suspension.halted
            else "retried"
            if group.failures
            else "waiting"
        )

    def _check_list_scheduled(self, _: str, page_size: int) -> None:
        due_times, ids = self.model.due_times, list[str]()
        for start in range(0, len(due_times) + 1, page_size):
            call = calls.scheduling.list_scheduled(self.prefix, start, page_size, _raw_reply)
            total, rows = self.transport.perform(call)
            assert total == len(due_times)
            for message_id, due, record in rows:
                ids.append(to_text(message_id))
                assert float(due) == due_times[ids[-1]]
                held = self.model.held_messages.get(ids[-1])
                assert to_text(record[:1]) == ("H" if held else "M")
        assert ids == sorted(due_times, key=lambda message_id: (due_times[message_id], message_id))

    def _check_letters(self, _: str, page_size: int) -> None:
        entries = [dead_letter.entry for dead_letter in self.model.dead]
        for newest_first in (False, True):
            first, last = ("+", "-") if newest_first else ("-", "+")
            ids: list[str] = []
            for _ in range(0, len(entries) + 1, page_size):
                start = f"({ids[-1]}" if ids else first
                call = calls.dead_letters.letters(
                    self.prefix,
                    start,
                    last,
                    page_size,
                    newest_first=newest_first,
                    decode=_raw_reply,
                )
                total, rows, has_more = self.transport.perform(call)
                assert total == len(entries)
                ids += [to_text(entry) for entry, _ in rows]
                assert has_more or len(ids) == total
            assert ids == (entries[::-1] if newest_first else entries)

    def _check_find_steps(self, name: str, _: int) -> None:
        expected = [letter.entry for letter in self.model.dead if letter.group == name]
        found, first, has_more = list[str](), "-", True
        while has_more:
            call = calls.dead_letters.find_steps(self.prefix, first, [name], newest_first=False)
            _searched, last, has_more, rows = self.transport.perform(call)
            found += [to_text(entry) for entry, _ in rows]
            first = f"({to_text(last)}"
        assert found == expected

    def _check_were_redriven(self, name: str, _: int) -> None:
        group = self.model.groups.get(name)
        queued = [message.id for message in group.messages] if group else []
        expected = {message_id: 1 for message_id in queued if message_id in self.model.orders}
        expected |= {dead_letter.message.id: 0 for dead_letter in self.model.dead}
        expected["0" * 32] = 0
        call = calls.dead_letters.were_redriven(self.prefix, list(expected))
        assert self.transport.perform(call) == list(expected.values())

    def _check_audit_log(self, name: str, page_size: int) -> None:
        for target, expected in (("", self.model.log), (name, [name] * self.model.log.count(name))):
            targets, start = list[str](), "+"
            while start:
                call = calls.operations.audit_log(self.prefix, target, start, page_size)
                next_cursor, rows = self.transport.perform(call)
                targets += [
                    to_text(calls.common.pairs_to_dict(fields)["target"]) for _, fields in rows
                ]
                start = to_text(next_cursor)
            assert targets == expected[::-1]

    def _check_jobs(self, _: str, __: int) -> None:
        jobs = self.model.jobs
        rows = self.transport.perform(calls.operations.jobs(self.prefix, "", "0", _raw_reply))[1]
        actual = {
            to_text(name): to_text(calls.common.pairs_to_dict(fields)["state"])
            for name, fields in rows
        }
        assert actual == {name: job.state for name, job in jobs.items()}
        for name, job in jobs.items():
            _, _, pairs = self.transport.perform(
                calls.operations.jobs(self.prefix, name, "0", _raw_reply)
            )
            followed = dict(zip(map(to_text, pairs[::2]), map(to_text, pairs[1::2]), strict=True))
            assert followed == job.followed

    def _check_held(self, _: str, page_size: int) -> None:
        names, cursor = set[str](), ""
        while cursor != "0":
            call = calls.inspection.held(self.prefix, cursor or "0", page_size, _raw_reply)
            _, total, next_cursor, rows = self.transport.perform(call)
            assert total == len(self.model.suspensions)
            for row in rows:
                names.add(group := to_text(calls.common.pairs_to_dict(row)["group"]))
                self._check_row(row, group)
            cursor = to_text(next_cursor)
        assert names == set(self.model.suspensions)

    def _check_survey(self, _: str, page_size: int) -> None:
        names, cursor = set[str](), ""
        while cursor != "0":
            actual = self.transport.perform(
                calls.integrity.survey(self.prefix, "keys", cursor or "0", 8 * page_size)
            )
            assert actual.faults == []
            names.update(actual.names)
            cursor = actual.cursor
        assert names == set(self.model.groups)

    def _check_inspect(self, _: str, page_size: int) -> None:
        model = self.model
        actual = self.transport.perform(
            calls.inspection.inspect(self.prefix, page_size, calls.common.pairs_to_dict)
        )
        groups = list(model.groups.values())
        for tier in map(calls.common.pairs_to_dict, actual["tiers"]):
            tier_groups = [group for group in groups if group.tier == tier["tier"]]
            assert tier["groups"] == len(tier_groups)
            assert tier["leased"] == sum(group.lease is not None for group in tier_groups)
            assert tier["held"] == sum(
                g.key in model.suspensions and not g.lease for g in tier_groups
            )
            assert tier["messages"] == sum(len(group.messages) for group in tier_groups)
            assert tier["due"] + tier["leased"] + tier["held"] <= tier["groups"]
        for section in ("waiting", "leased", "parked", "held"):
            for row in actual[section]:
                self._check_row(row, to_text(calls.common.pairs_to_dict(row)["group"]))
        assert len(actual["leased"]) == min(
            page_size, sum(group.lease is not None for group in groups)
        )
        assert {
            to_text(calls.common.pairs_to_dict(worker)["id"]) for worker in actual["workers"]
        } == set(model.workers)
        halted = sum(suspension.halted is not None for suspension in model.suspensions.values())
        assert (actual["halted"], actual["dead_letters"]) == (halted, len(model.dead))
        assert bool(actual["stopped"]) == model.is_stopped

    def _check_errors(self, _: str, page_size: int) -> None:
        names, cursor = set[str](), ""
        while cursor != "0":
            call = calls.inspection.errors(self.prefix, cursor or "0", page_size)
            total, next_cursor, _, listed, *_columns = self.transport.perform(call)
            names |= {to_text(name) for name in listed.split(b"\xfe\xfd\xfc") if name}
            cursor = to_text(next_cursor)
        groups = self.model.groups.items()
        failed = {name for name, group in groups if group.error and not group.unhandled}
        assert total == len(failed)
        assert names == failed

    def _check_trend(self, _: str, page_size: int) -> None:
        _, messages, *_rest = self.transport.perform(
            calls.inspection.trend(self.prefix, page_size, 0, _raw_reply)
        )
        assert messages == sum(len(group.messages) for group in self.model.groups.values())

    def _check_find(self, name: str, _: int) -> None:
        groups, results = self.model.groups, self._run_flow(find(self.prefix, name, 100))
        assert (name in {view.group for view in results.groups}) >= (name in groups)
        for group in list(groups.values())[:1]:
            head_id = group.head.id
            matches = self._run_flow(find(self.prefix, head_id, 100)).messages
            assert head_id in {match.id for match in matches}

    def _check_scan_ids(self, name: str, _: int) -> None:
        group = self.model.groups.get(name)
        queued = self.transport.perform(
            calls.inspection.scan_ids(self.prefix, "groups", [(name, "")])
        )
        assert set(queued.ids) == {message.id for message in (group.messages if group else ())}
        dead = self.transport.perform(calls.inspection.scan_ids(self.prefix, "dead", [("", "")]))
        assert set(dead.ids) == {dead_letter.message.id for dead_letter in self.model.dead}

    def _check_scan_messages(self, _name: str, _: int) -> None:
        def scan(source: calls.inspection.MessageSource) -> list[str]:
            ids, position = [], calls.inspection.ScanPosition()
            while position:
                call = calls.inspection.scan_messages(self.prefix, source, 5, position)
                rows, position = self.transport.perform(call)
                ids += (element[:32].decode() for _, element, _ in rows)
            return ids

        queued = {message.id for group in self.model.groups.values() for message in group.messages}
        assert {*scan("halted"), *scan("queued")} == queued
        assert scan("dead") == [letter.message.id for letter in reversed(self.model.dead)]

    def _check_lookup(self, name: str, _: int) -> None:
        call = calls.inspection.lookup(
            self.prefix, calls.inspection.FIRST_CURSORS, group=name.encode(), limit=1000
        )
        sources = self.transport.perform(call).sources
        assert {to_text(row[0]) for row in sources["scheduled"].rows} == {
            message.id for message in self.model.scheduled.values() if message.group == name
        }
        assert len(sources["dead"].rows) == sum(letter.group == name for letter in self.model.dead)

    def _check_sample(self, _: str, page_size: int) -> None:
        parts = self.transport.perform(calls.inspection.sample(self.prefix, page_size))
        ids = [message.id for group in self.model.groups.values() for message in group.messages]
        assert sum(messages for messages, _ in parts) == len(ids)
        assert {get_message_id(element) for _, rows in parts for element in rows[1::2]} <= set(ids)

    def _check_rank(self, _: str, page_size: int) -> None:
        stem, _, queue = self.prefix.removesuffix(":0}").partition(":{")
        shards = Shards(queue, prefix=stem)
        ranked = self._run_flow(rank_groups(shards, "messages", "", page_size))
        depths = sorted(-len(group.messages) for group in self.model.groups.values())
        assert [-view.depth for view in ranked.groups] == depths[:page_size]
        held = self._run_flow(rank_groups(shards, "held", "", page_size))
        assert (held.total, bool(held.groups)) == (
            len(self.model.suspensions),
            bool(self.model.suspensions),
        )

    def _check_integrity(self, _: str, page_size: int) -> None:
        report = self._run_flow(audit_queue(self.prefix, limit=1000))
        assert report.faults == (), f"the audit found faults: {report.faults}"
        assert (report.is_complete, report.groups) == (True, len(self.model.groups))

    def _check_repair(self, _: str, page_size: int) -> None:
        report = self._run_flow(repair_queue(self.prefix, limit=1000))
        assert report.faults == (), f"a healthy queue was repaired: {report.faults}"

    def _run_flow(self, flow: Flow[T]) -> T:
        """Perform each call that the generator yields and return the generator's result."""
        try:
            call = next(flow)
            while True:
                call = flow.send(self.transport.perform(call))
        except StopIteration as stop:
            return cast(T, stop.value)


def _raw_reply(reply: Any) -> Any:
    return reply

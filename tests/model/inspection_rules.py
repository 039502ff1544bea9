"""Which steps only look? What people are told is held against the model, page by page."""

from __future__ import annotations

from typing import Any, TypeVar, cast

from hypothesis import strategies as st

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.inspection.ranking import rank_groups
from groupqueue.core.inspection.search import find
from groupqueue.core.operations.integrity import audit_queue, repair_queue
from groupqueue.core.router import Shards
from tests.model.base_rules import Steps, choices, step
from tests.model.invariants import id_of, text
from tests.model.state import Group

T = TypeVar("T")

ALL = (
    *("peek", "explain", "follow", "agenda", "letters", "actions", "jobs", "held", "survey"),
    *("inspect", "audit", "repair", "errors", "trend", "find", "rank", "scan_ids"),
)


class Looking(Steps):
    """Look at a group, at lists of things, at everything; nothing may change by that."""

    @step(what=choices, which=choices, page=st.integers(1, 3))
    def look(self, *, what: int, which: int, page: int) -> None:
        """Look at something."""
        self._look_by(self._one_of(ALL, what), self._name(which), page)

    def _look_by(self, script: str, name: str, page: int) -> None:
        getattr(self, f"_look_by_{script}")(name, page)

    def _look_by_peek(self, name: str, page: int) -> None:
        model = self.model
        depth, found = model.depth(name), list[str]()
        for start in range(0, depth + 1, page):
            call = calls.peek(self.prefix, name, start, page, _as_it_is)
            told, elements = self.transport.perform(call)
            assert told == depth
            assert len(elements) == min(page, depth - start)
            found += map(id_of, elements)
        started = [group.head.id for group in model.started(name)]
        waiting = [m.id for m in model.groups[name].messages] if name in model.groups else []
        assert sorted(found[: len(started)]) == sorted(started)
        assert found[len(started) :] == waiting

    def _look_by_explain(self, name: str, page: int) -> None:
        told = self.transport.perform(calls.explain(self.prefix, name, calls.pairs_to_dict))
        self._check_row(told["group"], name)
        assert bool(told["stopped"]) == self.model.is_stopped
        doom = self.model.doomed.get(name)
        assert text(told["doomed"]) == (f"{len(doom.ids)} {doom.behind}" if doom else "")

    def _check_row(self, row: list[Any], name: str) -> None:
        """Hold what is told of a group against the model; see describe_group in inspection/_rows.lua."""
        model = self.model
        group = model.groups.get(name) or Group(name, name, 0, [], 0)
        started = model.started(name)
        told = {
            key: value if isinstance(value, int) else text(value)
            for key, value in calls.pairs_to_dict(row).items()
        }
        lease, holds = group.lease, model.holds
        assert (told["group"], told["depth"]) == (name, len(group.messages))
        if group.messages:
            assert (told["tier"], told["head"][:32]) == (str(group.tier), group.head.id)
            assert told["is_holding"] == (group.head.id in model.holding)
        assert told["token"] == (str(lease.token) if lease else "")
        assert (told["left_ms"] > 0) == bool(lease)
        assert told["holder"] == (lease.worker if lease else "")
        assert told["deliveries"] == str(group.deliveries or "")
        assert told["failures"] == str(group.failures)
        assert told["error"] == (group.error or "")
        assert bool(told["paused"]) == (name in holds)
        in_flight = sum(one.has_lane for one in started)
        halted = sum(one.key in holds for one in started)
        counts = (model.widths.get(name, 0), in_flight, len(started), halted)
        assert tuple(told[key] for key in ("width", "in_flight", "started", "halted")) == counts

    def _look_by_follow(self, name: str, _: int) -> None:
        model = self.model
        expected = [
            (message.id, self._fate_in(group, position))
            for group in model.whole(name)
            for position, message in enumerate(group.messages)
        ]
        expected += [(one.id, "waiting") for one in model.scheduled.values() if one.group == name]
        expected += [(one.message.id, "gone") for one in model.dead if one.group == name]
        expected.append(("0" * 32, "gone"))
        asked = [(name, identifier) for identifier, _ in expected]
        rows = self.transport.perform(calls.follow(self.prefix, asked, _as_it_is))
        assert [text(word) for word, _ in rows] == [fate for _, fate in expected]

    def _fate_in(self, group: Group, position: int) -> str:
        """Return what a group tells of one of its messages."""
        if group.lease and position < group.lease.together:
            return "trying"
        hold = self.model.holds.get(group.key)
        if position or group.lease:
            return "waiting"
        return "halted" if hold and hold.halted else "retried" if group.failures else "waiting"

    def _look_by_agenda(self, _: str, page: int) -> None:
        moments, found = self.model.moments, list[str]()
        for start in range(0, len(moments) + 1, page):
            call = calls.agenda(self.prefix, start, page, _as_it_is)
            total, rows = self.transport.perform(call)
            assert total == len(moments)
            for identifier, due, noted in rows:
                found.append(text(identifier))
                assert float(due) == moments[found[-1]]
                held = self.model.holding.get(found[-1])
                assert text(noted[:1]) == ("H" if held else "M")
        assert found == sorted(moments, key=lambda identifier: (moments[identifier], identifier))

    def _look_by_letters(self, _: str, page: int) -> None:
        entries = [letter.entry for letter in self.model.dead]
        for newest_first in (False, True):
            first, last = ("+", "-") if newest_first else ("-", "+")
            found: list[str] = []
            for _ in range(0, len(entries) + 1, page):
                start = f"({found[-1]}" if found else first
                call = calls.letters(
                    self.prefix, start, last, page, newest_first=newest_first, decode=_as_it_is
                )
                total, rows = self.transport.perform(call)
                assert total == len(entries)
                found += [text(entry) for entry, _ in rows]
            assert found == (entries[::-1] if newest_first else entries)

    def _look_by_actions(self, name: str, page: int) -> None:
        for target, expected in (("", self.model.log), (name, [name] * self.model.log.count(name))):
            found, start = list[str](), "+"
            while start:
                call = calls.actions(self.prefix, target, start, page, _as_it_is)
                following, rows = self.transport.perform(call)
                found += [text(calls.pairs_to_dict(fields)["target"]) for _, fields in rows]
                start = text(following)
            assert found == expected[::-1]

    def _look_by_jobs(self, _: str, __: int) -> None:
        jobs = self.model.jobs
        rows = self.transport.perform(calls.jobs(self.prefix, "", "0", _as_it_is))[1]
        told = {text(name): text(calls.pairs_to_dict(fields)["state"]) for name, fields in rows}
        assert told == {name: job.state for name, job in jobs.items()}
        for name, job in jobs.items():
            _, _, pairs = self.transport.perform(calls.jobs(self.prefix, name, "0", _as_it_is))
            followed = dict(zip(map(text, pairs[::2]), map(text, pairs[1::2]), strict=True))
            assert followed == job.followed

    def _look_by_held(self, _: str, page: int) -> None:
        found, cursor = set[str](), ""
        while cursor != "0":
            call = calls.held(self.prefix, cursor or "0", page, _as_it_is)
            _, total, following, rows = self.transport.perform(call)
            assert total == len(self.model.holds)
            for row in rows:
                found.add(group := text(calls.pairs_to_dict(row)["group"]))
                self._check_row(row, group)
            cursor = text(following)
        assert found == set(self.model.holds)

    def _look_by_survey(self, _: str, page: int) -> None:
        found, cursor = set[str](), ""
        while cursor != "0":
            told = self.transport.perform(
                calls.survey(self.prefix, "keys", cursor or "0", 8 * page)
            )
            assert told.faults == []
            found.update(told.names)
            cursor = told.cursor
        assert found == set(self.model.groups)

    def _look_by_inspect(self, _: str, page: int) -> None:
        model = self.model
        told = self.transport.perform(calls.inspect(self.prefix, page, calls.pairs_to_dict))
        groups = list(model.groups.values())
        for tier in map(calls.pairs_to_dict, told["tiers"]):
            mine = [group for group in groups if group.tier == tier["tier"]]
            assert tier["groups"] == len(mine)
            assert tier["leased"] == sum(group.lease is not None for group in mine)
            assert tier["held"] == sum(g.key in model.holds and not g.lease for g in mine)
            assert tier["messages"] == sum(len(group.messages) for group in mine)
            assert tier["due"] + tier["leased"] + tier["held"] <= tier["groups"]
        for which in ("waiting", "leased", "parked", "held"):
            for row in told[which]:
                self._check_row(row, text(calls.pairs_to_dict(row)["group"]))
        assert len(told["leased"]) == min(page, sum(group.lease is not None for group in groups))
        assert {text(calls.pairs_to_dict(worker)["id"]) for worker in told["workers"]} == set(
            model.workers
        )
        halted = sum(hold.halted is not None for hold in model.holds.values())
        assert (told["halted"], told["dead_letters"]) == (halted, len(model.dead))
        assert bool(told["stopped"]) == model.is_stopped

    def _look_by_errors(self, _: str, page: int) -> None:
        found, cursor = dict[str, int](), ""
        while cursor != "0":
            call = calls.errors(self.prefix, cursor or "0", page, _as_it_is)
            total, following, _, rows, _ = self.transport.perform(call)
            for told in map(calls.pairs_to_dict, rows):
                found[text(told["group"])] = told["retried"] + told["halted"]
            cursor = text(following)
        failed = {name for name, group in self.model.groups.items() if group.error}
        assert total == len(failed)
        assert found.keys() <= failed
        assert sum(found.values()) >= len(failed) or page < len(failed)

    def _look_by_trend(self, _: str, page: int) -> None:
        _, messages, _ = self.transport.perform(calls.trend(self.prefix, page, 0, _as_it_is))
        assert messages == sum(len(group.messages) for group in self.model.groups.values())

    def _look_by_find(self, name: str, _: int) -> None:
        groups, found = self.model.groups, self._go_through(find(self.prefix, name, 100))
        assert (name in {view.group for view in found.groups}) >= (name in groups)
        for group in list(groups.values())[:1]:
            wanted = group.head.id
            places = self._go_through(find(self.prefix, wanted, 100)).messages
            assert wanted in {place.id for place in places}

    def _look_by_scan_ids(self, name: str, _: int) -> None:
        group = self.model.groups.get(name)
        queued = self.transport.perform(calls.scan_ids(self.prefix, "groups", [(name, "")]))
        assert set(queued.ids) == {message.id for message in (group.messages if group else ())}
        dead = self.transport.perform(calls.scan_ids(self.prefix, "dead", [("", "")]))
        assert set(dead.ids) == {letter.message.id for letter in self.model.dead}

    def _look_by_rank(self, _: str, page: int) -> None:
        stem, _, queue = self.prefix.removesuffix(":0}").partition(":{")
        shards = Shards(queue, prefix=stem)
        ranked = self._go_through(rank_groups(shards, "messages", "", page))
        depths = sorted(-len(group.messages) for group in self.model.groups.values())
        assert [-view.depth for view in ranked.groups] == depths[:page]
        held = self._go_through(rank_groups(shards, "held", "", page))
        assert (held.total, bool(held.groups)) == (len(self.model.holds), bool(self.model.holds))

    def _look_by_audit(self, _: str, page: int) -> None:
        found = self._go_through(audit_queue(self.prefix, limit=1000))
        assert found.faults == (), f"the doctor finds {found.faults}"
        assert (found.is_complete, found.groups) == (True, len(self.model.groups))

    def _look_by_repair(self, _: str, page: int) -> None:
        mended = self._go_through(repair_queue(self.prefix, limit=1000))
        assert mended.faults == (), f"there was nothing to mend, and it mended {mended.faults}"

    def _go_through(self, flow: Flow[T]) -> T:
        """Perform the calls that a flow asks for."""
        try:
            call = next(flow)
            while True:
                call = flow.send(self.transport.perform(call))
        except StopIteration as end:
            return cast(T, end.value)


def _as_it_is(reply: Any) -> Any:
    return reply

"""An operator who clicks at random, and a check of each click against what its dialog said.

The model only uses the admin's HTML, the commands and the public API. It knows nothing about how an
action decides what to say, or when to refuse. A failed check's number is that of its invariant:

1. The operator learns which tasks an action lets start, and whether an earlier step stays undone.
2. A running call keeps its group and its true result, unless its lease is released.
3. An action applies to what the page showed, or refuses.
4. Every halted group is listed.
5. A redrive leaves the steps that wait for a dead letter, and no others, unless the operator picked
   them and was warned.
6. Every warning is true.
"""

from __future__ import annotations

import io
import random
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple
from unittest import mock
from urllib.parse import parse_qsl, unquote, urlsplit

from django.core.management import CommandError, call_command
from django.test import Client

from groupqueue import DeadLetterFilter, get_queue, publish
from groupqueue.testing import run_until_empty
from tests.admin.conftest import admin_url, get_page
from tests.admin.html_parser import Form
from tests.management.conftest import QueueHelper, Terminal, run_cli
from tests.management.job_runner import execute_job

STEPS = ("charge", "pack", "ship")
NUMBERS = (1, 2)
WEIGHTS = {
    "redrive": 8, "skip": 5, "retry": 4, "resume": 4, "cancel": 2, "purge": 1, "pause": 1,
    "release": 1, "reschedule": 1, "run-again": 1, "drop": 1,
}  # fmt: skip

FLOOD_SIZE = 16
"""The fewest dead letters that a search for those of one group reads."""

_PROMPTING = ("skip", "cancel", "purge")
_NAMES_NEXT = re.compile(r"(?:The next one is|starting with) ")
_UNDONE = re.compile(
    r"(\S+) (?:is a dead letter and stays|and other steps are dead letters and stay) undone"
)
_PASSES = "will run without an earlier step"
_LEFT = re.compile(r"wait for an earlier step: (\d+)")
_NOTHING_STARTS = "Nothing will start"


class GroupState(NamedTuple):
    """What the public API says about a group."""

    queued: list[str]
    """The ids of its messages, including a running one."""
    dead: list[str]
    causes: dict[str, str]
    """For each dead letter that was set aside, the failure that it waited for."""
    running: str
    is_held: bool
    is_halted: bool
    is_dead_lettering: bool

    @property
    def next(self) -> str:
        """The message that starts next if the operator does nothing more, or ""."""
        waiting = self.queued[bool(self.running) :]
        return waiting[0] if waiting and not (self.is_held or self.is_dead_lettering) else ""


State = dict[str, GroupState]


@dataclass
class Click:
    """A button on a page, which may be outdated by now."""

    form: Form
    shown: State


@dataclass
class Operator:
    """Applies random actions to a few chains, and fails if one breaks an invariant."""

    client: Client
    helper: QueueHelper
    generator: random.Random
    tasks: Any = None
    lose_data: Callable[[], None] | None = None
    broken: set[tuple[str, int]] = field(default_factory=set)
    calls: dict[str, tuple[str, int]] = field(default_factory=dict)
    """Each message's task and number, in the order in which the messages joined their groups."""
    clicks: list[Click] = field(default_factory=list)
    running: dict[str, str] = field(default_factory=dict)
    released: set[str] = field(default_factory=set)
    overtakers: set[str] = field(default_factory=set)
    """The messages that were running during a redrive, and so stay ahead of it."""
    promises: dict[str, str] = field(default_factory=dict)
    """By group, the message that a dialog has said would start next."""
    outcomes: dict[str, bool] = field(default_factory=dict)
    """Whether each call succeeded, until its result has been checked."""
    listed_heads: list[str] = field(default_factory=list)
    """The first messages of the halted groups, when their listing was last checked."""
    trace: list[str] = field(default_factory=list)
    error: AssertionError | None = None
    """A failed check inside a task."""

    def play(self, moves: int) -> None:
        """Make some moves. A failure lists all moves so far."""
        try:
            for number in NUMBERS:
                self.enqueue_chain(number)
            for _ in range(moves):
                self.move(is_nested=False)
            self.repair_in_flood()
        except AssertionError as error:
            error.add_note("\n".join(self.trace))
            raise

    def move(self, *, is_nested: bool) -> None:
        moves: dict[Callable[[], None], int] = {
            self.click: 10,
            self.open_page: 2,
            self.click_outdated: 4,
            self.run_command: 6,
        }
        if not is_nested:
            has_work = any(group.next or group.is_dead_lettering for group in self.read().values())
            moves |= {self.work: 12 if has_work else 0, self.deploy: 1, self.enqueue_more: 2}
            if self.lose_data:
                moves[self.lose] = 2
        [move] = self.generator.choices(list(moves), list(moves.values()))
        move()
        state = self.read()
        self.check_order(state)
        self.check_listed(state)

    # The site and its workers -------------------------------------------------------------------

    def enqueue_chain(self, number: int) -> None:
        self.trace.append(f"enqueue order {number}")
        self.broken |= {(step, number) for step in STEPS[:2] if self.generator.random() < 0.85}
        for step in STEPS:
            getattr(self.tasks, step).enqueue(number)
        self.tasks.remind_later(number)
        self.read()  # Learn their order before any of them has left.

    def enqueue_more(self) -> None:
        state = self.read()
        number = self.generator.choice(NUMBERS)
        if len(state[f"order-{number}"].queued) < 2:
            self.enqueue_chain(number)

    def deploy(self) -> None:
        """Fix one step."""
        if self.broken:
            self.broken.remove(step := self.generator.choice(sorted(self.broken)))
            self.trace.append(f"fix {step}")

    def work(self) -> None:
        self.trace.append("work")
        for failure in run_until_empty(raise_errors=False).failures:
            if not isinstance(failure.error, KeyError) and failure.outcome != "lost":
                raise failure.error
        if self.error:
            raise self.error
        if not self.running:
            self.check_results()

    def on_call(self, step: str, number: int, message_id: str) -> None:
        """Run as the body of each task."""
        try:
            self.run_call(f"order-{number}", message_id, f"{step}({number})")
        except AssertionError as error:  # The worker would take this for the task's own failure.
            self.error = error
        self.outcomes[message_id] = (step, number) not in self.broken
        if (step, number) in self.broken:
            raise KeyError(step)

    def run_call(self, group: str, message_id: str, call: str) -> None:
        self.trace.append(f"  start {call}")
        other = self.running.get(group)
        assert not other or other in self.released, f"2: {call} started beside a running call"
        promised = self.promises.pop(group, message_id)
        assert promised == message_id, f"{call} started, but the dialog named another task"
        if self.running or self.error or self.generator.random() < 0.6:
            return
        self.running[group] = message_id
        try:
            for _ in range(self.generator.randint(1, 2)):
                self.move(is_nested=True)
            if self.generator.random() < 0.5:
                self.enqueue_more()
                self.work()  # As a second worker.
        finally:
            del self.running[group]
            self.trace.append(f"  end {call}")

    def lose(self) -> None:
        assert self.lose_data
        self.trace.append("lose Redis's data")
        before = self.read()
        self.lose_data()
        self.promises.clear()
        for group, state in self.read().items():
            assert sorted(state.queued) == sorted(before[group].queued), (state, before[group])
            assert sorted(state.dead) == sorted(before[group].dead), (state, before[group])

    # The operator -------------------------------------------------------------------------------

    def open_page(self) -> None:
        """Open a page, and keep it for later."""
        self.clicks = [*self.clicks[-20:], *self.read_page()]

    def read_page(self) -> list[Click]:
        state = self.read()
        group = self.generator.choice(sorted([*self.running, *self.running] or state))
        ids = [
            *state[group].queued,
            *state[group].dead,
            *self.generator.sample(list(self.calls), 1),
        ]
        pages = [
            ("group", {"group": group}),
            ("group", {"group": group}),
            ("message", {"id": self.generator.choice(ids)}),
            ("message", {"id": self.generator.choice(ids)}),
            ("errors", {}),
            ("errors", {}),
            ("dead", {"topic": f"tests.jobs.{self.generator.choice(STEPS)}"}),
            ("dead", {}),
            ("groups", {"order": "held"}),
            ("scheduled", {}),
        ]
        name, params = self.generator.choice(pages)
        page = get_page(self.client, admin_url(name), **params)
        for form in page.forms:
            self.check_warnings(" ".join(form.text.split()), state)
        return [Click(form, state) for form in page.forms if form.name() in WEIGHTS]

    def click(self) -> None:
        if clicks := self.read_page():
            self.submit(self.choose(clicks))
            self.clicks = [*self.clicks[-20:], *clicks]

    def click_outdated(self) -> None:
        if self.clicks:
            self.submit(self.choose(self.clicks))

    def choose(self, clicks: list[Click]) -> Click:
        weights = WEIGHTS | {"purge": 8} if self.running else WEIGHTS
        if not any(group.dead for group in clicks[-1].shown.values()):
            weights = weights | {"skip": 20}  # If groups halt, only a skip makes a dead letter.
        [click] = self.generator.choices(clicks, [weights[c.form.name()] for c in clicks])
        return click

    def submit(self, click: Click) -> str:
        """Submit a form, check its effect, and return the next page's URL."""
        form = click.form
        text = " ".join(form.text.split())
        self.trace.append(f"click {form.name()} {unquote(form.fields['group'])}: {text}")
        before = self.read()
        job_count = len(get_queue().jobs())
        response = self.client.post(form.action, form.fields)
        if form.name() in ("redrive", "drop"):
            self.run_jobs()
        elif form.name() == "reschedule":
            self.tasks.promote()
        after = self.read()
        self.check_action(form.name(), text, click.shown, before, after)
        if form.name() == "redrive" and (jobs := get_queue().jobs()[job_count:]):
            moved = sum(len(before[group].dead) - len(after[group].dead) for group in after)
            assert moved == jobs[0].done, "the job miscounted"
            if "entry=" in form.fields["wanted"]:
                assert moved + jobs[0].failed == int(form.fields["count"]), "3: some were missed"
            if _PASSES in text:
                assert not jobs[0].failed, "5: it left what the operator had picked"

        log = get_queue().audit_log(limit=1)
        self.client.post(form.action, form.fields)
        assert get_queue().audit_log(limit=1) == log, "a repeated form was logged again"
        return response["Location"]

    def run_command(self) -> None:
        """Run a subcommand, in a script or at a terminal."""
        shown = self.read()
        group = self.generator.choice(sorted(shown))
        commands = [
            ["redrive", "--topic", f"tests.jobs.{self.generator.choice(STEPS)}"],
            ["redrive", "--reason", "group"],
            ["redrive", "--all"],
            ["retry", group],
            ["resume", group],
        ]
        if queued := shown[group].queued:
            commands.append(["skip", group, queued[0]])
            commands.append(["cancel", self.generator.choice(queued)])
            commands.append(["purge", group])
        command = self.generator.choice(commands)
        self.trace.append(f"run {' '.join(command)}")
        if self.generator.random() < 0.5:
            before, text = self.run_at_terminal(command, shown)
        else:
            result = run_cli(*command, *["--yes"] * (command[0] in _PROMPTING))
            assert result.code in (0, 1), result
            before, text = shown, result.stdout + result.stderr
        text = " ".join(text.split())
        self.trace.append(f"  output: {text}")
        after = self.read()
        self.check_warnings(text, shown)
        self.check_action(command[0], text, shown, before, after)
        if command[0] == "redrive":
            self.check_left(command[-1], text, after)

    def repair_in_flood(self) -> None:
        """Hide the chains' dead letters behind more than a page searches, and repair the chains."""
        self.trace.append("flood")
        queue = get_queue()
        for number in NUMBERS:  # Give each group a dead letter, and steps that would pass it.
            self.enqueue_chain(number)
            group = f"order-{number}"
            queue.skip(group, self.read()[group].queued[0])
        for _ in range(FLOOD_SIZE):
            queue.skip("flood", publish("note", None, group="flood"))
        with mock.patch("groupqueue.core.calls.inspection.MAX_LOOKUP_BYTES", 1):
            for group in self.read():
                self.resume_both_ways(group)
            for step in reversed(STEPS):
                # The other buttons could remove the flood.
                clicks = [c for c in self.read_page() if c.form.name() not in ("redrive", "drop")]
                if clicks:
                    self.submit(self.choose(clicks))
                before = self.read()
                text = run_cli("redrive", "--topic", f"tests.jobs.{step}").stderr
                after = self.read()
                self.check_action("redrive", text, before, before, after)
                self.check_left(f"tests.jobs.{step}", text, after)
        assert queue.drop(DeadLetterFilter(group="flood")) == FLOOD_SIZE

    def resume_both_ways(self, group: str) -> None:
        """Resume a group with the command, and then in the admin, which may refuse once."""
        get_queue().pause(group)
        before = self.read()
        text = run_cli("resume", group).stderr
        self.check_warnings(text, before)
        self.check_action("resume", text, before, before, self.read())

        get_queue().pause(group)
        params = {"group": group}
        for _ in range(2):
            forms = get_page(self.client, admin_url("group"), **params).forms
            [form] = (form for form in forms if form.name() == "resume")
            self.check_warnings(" ".join(form.text.split()), before)
            next_url = self.submit(Click(form, self.read()))
            if not self.read()[group].is_held:
                return
            params = dict(parse_qsl(urlsplit(next_url).query))
        raise AssertionError("3: the page that a refusal led to was refused too")

    def run_at_terminal(self, command: list[str], shown: State) -> tuple[State, str]:
        """Return the state after any prompt, and that prompt or else the warnings."""
        states = [shown]
        stderr = Terminal()

        def answer(*_: object) -> str:
            assert command[0] in _PROMPTING, "a script would hang at this prompt"
            prompts.append(stderr.getvalue())
            if self.generator.random() < 0.3:
                self.click()
                states.append(self.read())
            return "y\n"

        prompts: list[str] = []
        stdin = mock.Mock(isatty=lambda: True, readline=answer)
        with mock.patch.object(sys, "stdin", stdin):
            try:
                call_command("group_queues", *command, stdout=io.StringIO(), stderr=stderr)
            except CommandError as error:
                self.trace.append(f"  refused: {error}")
        return states[-1], "".join(prompts) or stderr.getvalue()

    def run_jobs(self) -> None:
        queue = get_queue()
        for job in queue.jobs():
            if job.is_open:
                execute_job(self.helper, job.id, pause=partial(self.stop_job, job.id))

    def stop_job(self, job_id: str, _seconds: float) -> None:
        """End a job that has made its changes, and only waits for their outcomes."""
        get_queue().stop_job(job_id)

    # The checks ---------------------------------------------------------------------------------

    def read(self) -> State:
        queue = get_queue()
        letters = queue.dead_letters(limit=200).letters
        state = {}
        for number in NUMBERS:
            group = f"order-{number}"
            explanation = queue.explain(group)
            view = explanation.group
            dead = [letter.message for letter in reversed(letters) if letter.group == group]
            messages = queue.peek(group, limit=200).messages
            for message in (*dead, *messages):
                self.calls.setdefault(message.id, (message.name.rpartition(".")[2], number))
            state[group] = GroupState(
                queued=[message.id for message in messages],
                dead=[message.id for message in dead],
                causes={
                    letter.message.id: letter.error.split()[-1]
                    for letter in letters
                    if letter.group == group and letter.reason == "group"
                },
                running=view.head_id if view.token else "",
                is_held=view.held_since is not None,
                is_halted=view.state == "halted",
                is_dead_lettering="will be dead-lettered" in explanation.reason,
            )
        return state

    def check_action(self, name: str, text: str, shown: State, before: State, after: State) -> None:
        for group, new in after.items():
            old = before[group]
            if new == old:
                continue
            self.promises.pop(group, None)
            if name == "release":
                self.released.add(old.running)
            elif old.running:
                assert new.running == old.running, "2: a running call lost its group"
            if name == "redrive":
                self.overtakers.add(old.running)
                self.check_redrive(text, old, new)
            elif name == "purge":
                self.check_purge(text, shown[group], old, new)
            elif name in ("retry", "resume"):
                if new.queued:  # Resuming a group that was emptied meanwhile starts nothing.
                    assert new.queued[:1] == shown[group].queued[:1], "3: another task was retried"
                self.check_undone(text, new.next, new)
            elif name in ("run-again", "reschedule"):
                for message_id in set(new.queued) - set(old.queued):
                    self.check_undone(text, message_id, new)
            elif name in ("skip", "cancel"):
                self.check_removal(text, group, shown[group], old, new)

    def check_removal(
        self, text: str, group: str, shown: GroupState, old: GroupState, new: GroupState
    ) -> None:
        stays_held = shown.is_held and new.is_held and shown.is_halted == new.is_halted
        stays_held &= shown.queued[:1] == old.queued[:1]  # A redrive may have put a step ahead.
        assert not (stays_held and _NAMES_NEXT.search(text)), "1: it named a task, but none starts"
        if _NOTHING_STARTS in text:
            assert not new.next, "1: a task starts, although the dialog said that none would"
        if old.is_halted and new.next:
            assert self.is_named(new.next, text), "1: the dialog didn't name the task that starts"
            self.promises[group] = new.next
            self.check_undone(text, new.next, old)
        elif new.next:
            assert "will run without" in text, "1: the dialog didn't say that later tasks run"

    def check_redrive(self, text: str, old: GroupState, new: GroupState) -> None:
        for message_id in set(old.dead) - set(new.dead):
            if old.causes.get(message_id) in new.dead:
                assert _PASSES in text, "5: a step has passed its failure"

    def check_left(self, criterion: str, text: str, state: State) -> None:
        """Check the dead letters that match the last argument of a redrive, but remain."""
        left = 0
        for group in state.values():
            for message_id in group.dead:
                step, _number = self.calls[message_id]
                reason = "group" if message_id in group.causes else ""
                if criterion in ("--all", reason, f"tests.jobs.{step}"):
                    assert self.may_wait(message_id, group), "5: a step was left for no reason"
                    left += 1
        assert sum(map(int, _LEFT.findall(text))) == left, "6: the number left is wrong"
        if any(group.causes for group in state.values()):
            assert "drop --" not in text, "it advised deleting steps that have never run"

    def may_wait(self, message_id: str, group: GroupState) -> bool:
        if message_id not in group.causes:
            return False
        return group.causes[message_id] in group.dead or self.follows_dead(message_id, group)

    def follows_dead(self, message_id: str, group: GroupState) -> bool:
        ids = list(self.calls)
        if self.overtakers.intersection([message_id, *group.dead]):
            return bool(set(group.dead) - {message_id})
        return any(ids.index(dead) < ids.index(message_id) for dead in group.dead)

    def check_warnings(self, text: str, state: State) -> None:
        dead = {key: group for group in state.values() for key in group.dead}
        for call in _UNDONE.findall(text):
            assert any(self.is_named(key, call) for key in dead), f"6: {call} isn't a dead letter"
        if _PASSES in text:
            calls = text.partition(_PASSES)[0].rpartition(". ")[2]
            named = [key for key in dead if self.is_named(key, calls)]
            assert any(self.may_wait(key, dead[key]) for key in named), "6: no step is passed"
        assert "expired" not in text, "6: nothing can expire"

    def check_purge(self, text: str, shown: GroupState, old: GroupState, new: GroupState) -> None:
        assert set(old.queued) - set(new.queued) <= set(shown.queued), "3: it deleted newer tasks"
        assert not (old.is_halted and new.next), "3: it let a newer task pass a failed one"
        assert re.search("will (still )?run", text), "1: it didn't mention later tasks"

    def check_undone(self, text: str, message_id: str, state: GroupState) -> None:
        ids = list(self.calls)
        if message_id and any(ids.index(dead) < ids.index(message_id) for dead in state.dead):
            assert _UNDONE.search(text), "1: a task passes a failed step without a warning"

    def check_order(self, state: State) -> None:
        """Check that the waiting messages are in their original order."""
        ids = list(self.calls)
        for group in state.values():
            ranks = [ids.index(key) for key in group.queued if key not in self.overtakers]
            assert ranks == sorted(ranks), "a redrive has reversed a chain"

    def check_results(self) -> None:
        state = self.read()
        queued = {key for group in state.values() for key in group.queued}
        for message_id, has_succeeded in self.outcomes.items():
            if has_succeeded and message_id not in self.released | queued:
                status = self.tasks.get_status(message_id)
                assert status == "SUCCESSFUL", f"2: a call succeeded, but its result is {status}"
        self.outcomes.clear()

    def check_listed(self, state: State) -> None:
        heads = [group.queued[0] for group in state.values() if group.is_halted]
        if heads == self.listed_heads:
            return
        self.listed_heads = heads
        halted = len(heads)
        rows = get_page(self.client, admin_url("errors")).tables.get("errors", [])
        listed = sum(int(row["Halted"].text or 0) for row in rows)
        assert listed == halted, "4: Errors doesn't list a halted group"
        kinds = run_cli("errors", "--json").document["kinds"]
        assert sum(kind["halted"] for kind in kinds) == halted, "4: `errors` omits a halted group"
        if heads:
            self.check_expiry_warning(expired_id=heads[-1])

    def check_expiry_warning(self, expired_id: str) -> None:
        """Pretend that every halted step has an expiry, and that only one has reached it."""

        def get_expiry_ms(view: Any) -> float:
            return 0 if getattr(view, "head_id", "") == expired_id else sys.maxsize

        with (
            mock.patch("groupqueue.reports.effects.get_expiry_ms", get_expiry_ms),
            mock.patch("groupqueue.reports.message_details.base.get_expiry_ms", get_expiry_ms),
        ):
            html = get_page(self.client, admin_url("errors")).html
        _step, number = self.calls[expired_id]
        named = re.findall(r"have expired, such as the one in group (\S+),", html)
        assert named == [f"order-{number}"], "1, 6: Resume all is wrong about an expired step"

    def is_named(self, message_id: str, text: str) -> bool:
        step, number = self.calls[message_id]
        return f"{step}({number})" in text or message_id in text

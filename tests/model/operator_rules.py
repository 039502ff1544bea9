"""Steps that simulate operator actions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from hypothesis import strategies as st

from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.calls.tasks import Cancellation
from groupqueue.core.identifiers import new_id
from groupqueue.core.inspection.explanations import decode_explanation
from groupqueue.core.messages import Lease
from tests.model.base_rules import (
    CONCURRENT_GROUPS,
    GROUPS,
    WORKERS,
    BaseRules,
    choices,
    pick,
    step,
)
from tests.model.queue_model import Job
from tests.model.state import DAY_MS, DeadLetter

BURSTS: tuple[int | str | None, ...] = (1, 2, 5, None, "", "")
JOB_STATES = ("running", "waiting", "running", "done")
Action = Callable[..., None]


class OperatorRules(BaseRules):
    """Steps that manage groups, the queue, bulk jobs and dead letters."""

    @step(
        weight=5,
        action_index=choices,
        target_index=choices,
        variant=choices,
        lose_reply=st.booleans(),
    )
    def run_operator_action(
        self, *, action_index: int, target_index: int, variant: int, lose_reply: bool
    ) -> None:
        """Run an operator action on the queue or on a group. The group may be empty."""
        candidates = self._get_operator_actions()
        if candidates:
            self._pick_uniformly(candidates, action_index)(
                target_index, variant, lose_reply=lose_reply
            )

    def _get_operator_actions(self) -> list[Action]:
        actions: list[Action] = [self._change_rate] if "rates" in self.features else []
        if self.model.is_stopped or "stop" in self.features:
            actions += [self._stop_or_start] * (20 if self.model.is_stopped else 1)
        if "operators" in self.features:
            actions += [self._purge, self._set_tier, self._release, self._skip, self._skip]
            actions += [self._pause, self._pause, self._log_action, self._submit_job]
            actions += [self._retry, self._edit, self._purge_upto, self._withdraw]
            actions += [self._advance_job] * 4 * bool(self.model.jobs)
            actions += [self._skip] * 5 * len(self._get_paused_and_halted())
        if self.model.suspensions:
            actions += [self._resume, self._resume]
        return actions

    def _get_leased_keys(self) -> list[str]:
        return [key for key, group in self.model.groups.items() if group.lease]

    def _get_paused_and_halted(self) -> list[str]:
        """Return the keys of groups that are both paused and halted."""
        suspensions = self.model.suspensions.items()
        return [
            key
            for key, suspension in suspensions
            if suspension.is_paused and suspension.halted is not None
        ]

    # Groups and the queue

    def _resume(self, target_index: int, _: int, *, lose_reply: bool) -> None:
        name = pick(sorted(self.model.suspensions), target_index).split("\udcff")[0]
        call = calls.operations.resume(self.prefix, name)
        self._assert_applied_once(call, self.model.resume(name), lose_reply=lose_reply)
        for subgroup in self.model.get_subgroups(name):
            if (
                not subgroup.lease
                and not subgroup.is_parked
                and subgroup.key not in self.model.suspensions
            ):
                self._set_score(subgroup, self._now_ms())  # Skip the one-minute slot recheck delay.

    def _retry(self, target_index: int, _: int, *, lose_reply: bool) -> None:
        name = pick(self._get_halted_names() or ["unknown"], target_index)
        call = calls.operations.retry(self.prefix, name)
        self._assert_applied_once(call, self.model.resume(name), lose_reply=lose_reply)
        self._check_retried(name)

    def _edit(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Edit the first message of a halted group, sometimes passing an outdated original body."""
        name = pick(self._get_halted_names() or ["unknown"], target_index)
        group = self.model.groups.get(name)
        if not group:
            call = calls.operations.edit(self.prefix, name, "0" * 32, b"", b"")
            self._assert_applied_once(call, "not halted", lose_reply=lose_reply)
            return
        head, is_stale = group.head, variant % 3 == 2
        call = calls.operations.edit(
            self.prefix, name, head.id, b"?" * is_stale + head.body, head.body + b"0"
        )
        expected = "changed" if is_stale else "expired" if head.expires == "passed" else "ok"
        self._assert_applied_once(call, expected, lose_reply=lose_reply)
        if expected == "ok":
            head.body += b"0"
            self.model.resume(name)
            self._check_retried(name)

    def _get_halted_names(self) -> list[str]:
        return [
            key
            for key, suspension in self.model.suspensions.items()
            if suspension.halted is not None and key in GROUPS and key not in self.model.widths
        ]

    def _check_retried(self, name: str) -> None:
        if group := self.model.groups.get(name):
            assert self.redis.zrank(self._key(f"ready:{group.tier}"), self._member(group)) == 0
            self._set_score(group, self._now_ms())  # The model only orders groups by step.

    def _purge_upto(self, target_index: int, _: int, *, lose_reply: bool) -> None:
        name = self._pick_group(target_index)
        cutoff = self.transport.perform(
            calls.inspection.explain(self.prefix, name, decode_explanation)
        ).cutoff
        expected = self.model.purge([name])[1] if self.model.depth(name) else 0
        assert (
            self._perform(
                calls.operations.purge_to_cutoff(self.prefix, name, cutoff), lose_reply=lose_reply
            )
            == expected
        )

    def _withdraw(self, target_index: int, _: int, *, lose_reply: bool) -> None:
        arguments = (self.prefix, self._pick_group(target_index), new_id(), "db")
        for expected in (True, False):
            self._assert_applied_once(
                calls.publish.withdraw(*arguments), expected, lose_reply=lose_reply
            )

    def _pause(self, target_index: int, _: int, *, lose_reply: bool) -> None:
        preferred = [key for key in self._get_leased_keys() if key not in self.model.suspensions]
        self._pause_group(self._pick_group(target_index, 2 * preferred), lose_reply=lose_reply)

    def _log_action(self, target_index: int, _: int, *, lose_reply: bool) -> None:
        self.model.log.append(self._pick_group(target_index))
        fields = {"verb": "pause", "target": self.model.log[-1]}
        self._assert_applied_once(
            calls.operations.log_action(self.prefix, fields), True, lose_reply=lose_reply
        )

    def _submit_job(self, _: int, __: int, *, lose_reply: bool) -> None:
        job_id = new_id()
        self.model.jobs[job_id] = Job()
        assert (
            self._perform(
                calls.operations.submit_job(self.prefix, job_id, "to do"), lose_reply=lose_reply
            )
            is True
        )

    def _advance_job(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Simulate a worker advancing a bulk job or an operator stopping it."""
        job_id = pick(sorted(self.model.jobs), target_index)
        worker, state = pick((*WORKERS, *WORKERS, ""), variant), pick(JOB_STATES, variant // 5)
        messages = {f"{variant}": self._pick_group(target_index)} if worker else {}
        call = calls.operations.update_job(
            self.prefix,
            job_id,
            worker,
            state=state if worker else "stopped",
            messages=[(group, message_id) for message_id, group in messages.items()],
        )
        state = state if worker else "stopped"
        self._assert_applied_per_send(
            call, lambda: self.model.advance(job_id, worker, state, messages), lose_reply=lose_reply
        )

    def _stop_or_start(self, _: int, __: int, *, lose_reply: bool) -> None:
        """Toggle whether the queue is stopped.

        First check that stopping a stopped queue, or starting a running one, has no effect.
        """
        was_stopped, self.model.is_stopped = self.model.is_stopped, not self.model.is_stopped
        stop, start = (
            calls.operations.stop(self.prefix, "maintenance"),
            calls.operations.start(self.prefix),
        )
        assert self.transport.perform(stop if was_stopped else start) is False
        self._assert_applied_once(start if was_stopped else stop, True, lose_reply=lose_reply)

    def _skip(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Try to skip a message. The message isn't always the head of its group."""
        model = self.model
        name = self._pick_group(
            target_index,
            [*model.suspensions, *model.failed_groups, *self._get_paused_and_halted() * 3],
        )
        messages = [
            m for group in model.with_subgroups(name) for m in group.messages[: 1 + variant % 2]
        ]
        message_id = pick(messages, variant // 2).id if messages else "0" * 32
        call = calls.dead_letters.skip(self.prefix, name, message_id)
        self._assert_applied_once(call, model.skip(name, message_id), lose_reply=lose_reply)

    @step(
        when=lambda self: self._get_sequential_leases() and "operators" in self.features,
        target_index=choices,
        is_renewed=st.booleans(),
        lose_reply=st.booleans(),
    )
    def pause_leased_group(self, *, target_index: int, is_renewed: bool, lose_reply: bool) -> None:
        """Pause a leased group, and check that it stays paused.

        After pausing, either renew the lease, or halt the group and skip its first message.
        """
        lease = pick(self._get_sequential_leases(), target_index)
        self._assert_applied_once(
            calls.operations.pause(self.prefix, lease.group, "maintenance"),
            self.model.pause(lease.group),
            lose_reply=lose_reply,
        )
        if is_renewed:
            call = calls.worker.renew(self.prefix, [lease], visibility_ms=DAY_MS)
            assert self._perform(call, lose_reply=lose_reply) == self.model.renew([lease], DAY_MS)
            return
        settlement = Settlement.halt(lease, "max_attempts", "boom")
        remaining = self.transport.perform(calls.worker.settle(self.prefix, settlement))
        assert [("ok", remaining)] == self.model.settle([settlement])
        self.model.promote()
        call = calls.dead_letters.skip(self.prefix, lease.group, lease.id)
        self._assert_applied_once(
            call, self.model.skip(lease.group, lease.id), lose_reply=lose_reply
        )

    def _get_sequential_leases(self) -> list[Lease]:
        return [
            lease for lease in self.leases if self.model.get_leased_group(lease) and not lease.lane
        ]

    @step(
        weight=4,
        when=lambda self: self.model.failed_groups and "operators" in self.features,
        target_index=choices,
        lose_reply=st.booleans(),
    )
    def skip_in_failed_group(self, *, target_index: int, lose_reply: bool) -> None:
        """Skip the first message of a group whose messages are already being dead-lettered."""
        name = pick(sorted(self.model.failed_groups), target_index)
        message_id = self.model.groups[name].head.id
        call = calls.dead_letters.skip(self.prefix, name, message_id)
        self._assert_applied_once(call, self.model.skip(name, message_id), lose_reply=lose_reply)

    @step(
        weight=3,
        when=lambda self: self.model.all_ids() and "operators" in self.features,
        target_index=choices,
        is_task=st.sampled_from((True, True, False)),
        may_stop=st.sampled_from((True, True, False)),
        lose_reply=st.booleans(),
    )
    def cancel_message(
        self, *, target_index: int, is_task: bool, may_stop: bool, lose_reply: bool
    ) -> None:
        """Cancel a message in any state, favouring leased ones and heads."""
        model, groups = self.model, self.model.groups.values()
        messages = [*model.scheduled.values(), *(letter.message for letter in model.dead)]
        for group in groups:
            messages += (
                group.messages + 2 * group.messages[: group.lease.size if group.lease else 1]
            )
        message = self._pick_uniformly(messages, target_index)
        request = Cancellation(message.group, message.id, DAY_MS if is_task else None, may_stop)
        call = calls.tasks.cancel_message(self.prefix, request)
        expected = model.cancel_message(message, is_task=is_task, may_stop=may_stop)
        assert self._perform(call, lose_reply=lose_reply)[0] == expected
        if expected == "ok":
            self._record_call(call)

    def _release(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Release one or all of a group's leases."""
        name = self._pick_group(target_index, self._get_leased_keys())
        tokens = [None, *(lease.token for lease in self.leases if lease.group == name)]
        token = pick(tokens, variant)
        call = calls.operations.release(self.prefix, name, token)
        self._assert_applied_once(call, self.model.release(name, token), lose_reply=lose_reply)

    def _set_tier(self, target_index: int, tier: int, *, lose_reply: bool) -> None:
        name = self._pick_group(target_index)
        original = calls.operations.set_tier(self.prefix, name, tier % 5)
        call = replace(original, decode=lambda reply: original.decode(reply).is_known)
        self._assert_applied_per_send(
            call, lambda: self.model.set_tier(name, tier % 5), lose_reply=lose_reply
        )

    def _purge(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Purge one or two groups."""
        preferred = [message.group for message in self.model.held_messages.values()]
        names = list(
            dict.fromkeys(self._pick_group(choice, preferred) for choice in (target_index, variant))
        )
        names = names[: 1 + variant % 2]
        call = calls.operations.purge(self.prefix, names)
        self._assert_applied_once(call, self.model.purge(names), lose_reply=lose_reply)

    def _change_rate(self, target_index: int, variant: int, *, lose_reply: bool) -> None:
        """Set or clear a rate override."""
        # A queue-wide limit soon blocks all deliveries, so change it at the next opportunity.
        name = (
            ""
            if "" in self.model.rates
            else pick(("", *GROUPS, *GROUPS, *CONCURRENT_GROUPS), target_index)
        )
        self._set_rate(name, self._pick_uniformly(BURSTS, variant), lose_reply=lose_reply)

    def _set_rate(self, name: str, burst: int | str | None, *, lose_reply: bool = False) -> None:
        call = calls.operations.rate(self.prefix, name, _encode_rate(burst))
        call = replace(call, decode=lambda reply: reply[0].decode())
        self._assert_applied_per_send(
            call, lambda: _encode_rate(self.model.rate(name, burst)), lose_reply=lose_reply
        )

    # Dead letters

    @step(
        weight=2,
        when=lambda self: self.model.dead and "dead_letters" in self.features,
        action_index=choices,
        selection=st.lists(choices, min_size=1, max_size=3),
        variant=choices,
        lose_reply=st.booleans(),
    )
    def manage_dead_letters(
        self, *, action_index: int, selection: list[int], variant: int, lose_reply: bool
    ) -> None:
        """Redrive, delete or trim dead letters. Some of the entry ids are unknown or repeated."""
        actions: list[Action] = [self._trim, self._drop, self._redrive, self._redrive]
        dead = self.model.dead
        groups = self.model.groups.values()
        leased = {group.key: group.lease.size for group in groups if group.lease}
        indexes = list(range(len(dead)))
        # Favour dead letters of leased groups, especially those with large batches.
        indexes += [n for n in indexes for _ in range(2 * leased.get(dead[n].group, 0))]
        dead_letters = [
            dead[index]
            for index in sorted({pick(indexes, target_index) for target_index in selection})
        ]
        self._pick_uniformly(actions, action_index)(dead_letters, variant, lose_reply=lose_reply)

    def _redrive(self, dead_letters: list[DeadLetter], variant: int, *, lose_reply: bool) -> None:
        to_tail = variant % 3 == 2
        # Cover redriving into a group that is being dead-lettered; the message must survive.
        extra = [
            dead_letter
            for dead_letter in self.model.dead
            if dead_letter.group in self.model.failed_groups
        ][:1]
        dead_letters = dead_letters + [
            dead_letter for dead_letter in extra if dead_letter not in dead_letters
        ]

        def update_model() -> int:
            existing = [
                dead_letter for dead_letter in dead_letters if dead_letter in self.model.dead
            ]
            self.model.redrive(existing, to_tail=to_tail)
            return len(existing)

        call = calls.dead_letters.redrive(
            self.prefix, _get_entry_ids(dead_letters), to_tail=to_tail
        )
        self._assert_applied_per_send(call, update_model, lose_reply=lose_reply)

    def _drop(self, dead_letters: list[DeadLetter], _: int, *, lose_reply: bool) -> None:
        model = self.model

        def update_model() -> int:
            return model.delete_dead_letters(
                [dead_letter for dead_letter in dead_letters if dead_letter in model.dead],
                "dropped",
            )

        self._assert_applied_per_send(
            calls.dead_letters.drop(self.prefix, _get_entry_ids(dead_letters)),
            update_model,
            lose_reply=lose_reply,
        )

    def _trim(self, dead_letters: list[DeadLetter], variant: int, *, lose_reply: bool) -> None:
        days, count = pick((None, 0, 1, 2), variant), pick((None, 0, 1, 2), variant // 4)
        max_age_ms = None if days is None else days * DAY_MS + DAY_MS // 2
        call = calls.dead_letters.trim(self.prefix, max_age_ms=max_age_ms, max_count=count)
        self._assert_applied_per_send(
            call, lambda: self.model.trim(days, count), lose_reply=lose_reply
        )


def _encode_rate(burst: int | str | None) -> str:
    return {None: "none", "": ""}.get(burst, f"{DAY_MS}000 {burst}")  # type: ignore[call-overload, no-any-return]


def _get_entry_ids(dead_letters: list[DeadLetter]) -> list[str]:
    return ["1-1", *(dead_letter.entry for dead_letter in dead_letters), dead_letters[0].entry]

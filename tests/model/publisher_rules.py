"""Steps that simulate publishers."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from groupqueue.core import calls
from groupqueue.core.identifiers import new_id
from tests.model.base_rules import (
    CONCURRENT_GROUPS,
    GROUPS,
    NO_TIER,
    BaseRules,
    choices,
    pick,
    step,
    tiers,
)
from tests.model.state import FUTURE, PAST, Message


class PublisherRules(BaseRules):
    """Steps that publish, cancel and reschedule messages."""

    # Publishers

    @step(
        weight=2,
        names=st.lists(
            st.tuples(st.sampled_from(GROUPS + CONCURRENT_GROUPS), tiers), min_size=1, max_size=4
        ),
        lose_reply=st.booleans(),
        arrival=st.sampled_from(("fair", "fair", "front")),
    )
    def publish(self, *, names: list[tuple[str, int]], lose_reply: bool, arrival: str) -> None:
        """Publish messages without options."""
        self._publish(
            [self._make_message(name, tier=tier) for name, tier in names],
            lose_reply=lose_reply,
            arrival=arrival,
        )

    @step(names=st.lists(st.sampled_from(GROUPS), min_size=1, max_size=4), lose_reply=st.booleans())
    def publish_from_outbox(self, *, names: list[str], lose_reply: bool) -> None:
        """Publish outbox rows. With `lose_reply`, resend the earlier rows along with the last."""
        messages = [self._make_message(name) for name in names]
        stored = 0
        rounds = [messages[:-1], messages] if lose_reply else [messages]
        for sent in filter(None, rounds):
            call = calls.publish.publish_rows(
                self.prefix,
                [message.to_envelope() for message in sent],
                database="db",
                read_ms=int(self._now_ms()),
            )
            assert not self.transport.perform(call).is_late
            # Each call promotes due messages, so update the model after every call.
            self.model.publish(sent[stored:])
            stored = len(sent)
            self.check_state()
        self.transport.perform(calls.publish.relay(self.prefix, "db", "anna", [messages[0].id]))

    @step(
        weight=2,
        when=lambda self: "options" in self.features,
        message_options=st.lists(
            st.fixed_dictionaries(
                {
                    "group": st.sampled_from(GROUPS + CONCURRENT_GROUPS),
                    "tier": tiers,
                    "due": st.sampled_from(("", "", FUTURE, FUTURE, PAST)),
                    "hold": st.booleans(),
                    "dedup_key": st.sampled_from(("", "", "k", "other:key")),
                    "by_key": st.sampled_from((False, False, True)),
                    "expires": st.sampled_from(("", "later", "later", "passed")),
                    "same": st.booleans(),
                }
            ),
            min_size=1,
            max_size=3,
        ),
        lose_reply=st.booleans(),
    )
    def publish_with_options(
        self, *, message_options: list[dict[str, Any]], lose_reply: bool
    ) -> None:
        """Publish messages with options."""
        messages = []
        for options in message_options:
            is_same = options.pop("same") and bool(options["dedup_key"])
            options["hold"] = options["hold"] and bool(options["due"])
            if options["hold"] and self.rng.randrange(2):
                # Prefer an empty group, so that the held message becomes the head.
                empty = [
                    name for name in GROUPS + CONCURRENT_GROUPS if name not in self.model.groups
                ]
                options["group"] = pick([options["group"], *empty], self.rng.randrange(5))
            message = self._make_message(options.pop("group"), **options)
            if is_same:
                message.body = b"the same"
            messages.append(message)
        self._publish(messages, lose_reply=lose_reply)

    @step(name=st.sampled_from(GROUPS + CONCURRENT_GROUPS), lose_reply=st.booleans())
    def tick(self, *, name: str, lose_reply: bool) -> None:
        """Publish a periodic message."""
        self.sequences["tick"] += 1
        message = self._make_message(name)
        call = calls.scheduling.tick(
            self.prefix,
            "every 1s",
            message.to_envelope()._replace(topic="ticking"),
            tick_ms=self.sequences["tick"],
            max_group_depth=self.max_depth,
        )
        expected = self._result_or_error(
            lambda: self.model.publish([message], max_depth=self.max_depth)
        )
        self._perform(call, lose_reply=lose_reply)
        self._record_call(call)
        [last_tick] = self._perform(
            calls.scheduling.ticks(self.prefix, ["ticking"]), lose_reply=lose_reply
        ).ticks
        status = "published" if isinstance(expected, dict) else "full"
        assert (last_tick.tick_ms, last_tick.became) == (self.sequences["tick"], status)

    @step(
        when=lambda self: "concurrency" in self.features,
        name=st.sampled_from(CONCURRENT_GROUPS),
        width=st.sampled_from((2, 3, 2, 3, 1)),
        count=st.integers(1, 4),
        due=st.sampled_from(("", "", "", FUTURE)),
        hold=st.booleans(),
        expires=st.sampled_from(("", "", "later", "passed")),
    )
    def publish_concurrent(
        self, *, name: str, width: int, count: int, due: str, hold: bool, expires: Any
    ) -> None:
        """Publish messages to a concurrent group."""
        options: dict[str, Any] = {"due": due, "hold": hold and bool(due), "expires": expires}
        self._publish([self._make_message(name, width=width, **options) for _ in range(count)])

    @step(
        when=lambda self: self.model.groups and "options" in self.features,
        target_index=choices,
        lose_reply=st.booleans(),
    )
    def cancel_held_message(self, *, target_index: int, lose_reply: bool) -> None:
        """Publish a message with `hold` to a non-empty group, then cancel the message."""
        name = self._pick_uniformly(sorted(self.model.groups), target_index).split("\udcff")[0]
        self._publish_and_cancel(name, lose_reply=lose_reply)

    @step(
        weight=4,
        when=lambda self: self.model.failed_groups,
        target_index=choices,
        lose_reply=st.booleans(),
    )
    def cancel_in_failed_group(self, *, target_index: int, lose_reply: bool) -> None:
        """Publish a message with `hold` to a group that is being dead-lettered, then cancel it."""
        name = pick(sorted(self.model.failed_groups), target_index)
        self._publish_and_cancel(name, lose_reply=lose_reply)

    def _publish_and_cancel(self, name: str, *, lose_reply: bool) -> None:
        message = self._make_message(name, due=FUTURE, hold=True)
        self._publish([message], lose_reply=lose_reply)
        expected = self.model.cancel(message.id)
        self._assert_applied_once(
            calls.scheduling.cancel(self.prefix, message.id), expected, lose_reply=lose_reply
        )

    def _make_message(self, group: str, **options: Any) -> Message:
        self.sequences["body"] += 1
        return Message(new_id(), group, b"%d" % self.sequences["body"], **options)

    def _publish(
        self,
        messages: list[Message],
        *,
        lose_reply: bool = False,
        arrival: str = "fair",
    ) -> None:
        self.sequences["publisher"] += 1
        call = calls.publish.publish(
            self.prefix,
            [message.to_envelope() for message in messages],
            publisher="publisher",
            sequence=self.sequences["publisher"],
            arrival=arrival,
            max_group_depth=self.max_depth,
        )
        if call.script == "publish":  # The fast path sends only the first tier of each group.
            first_tiers: dict[str, int] = {}
            for message in messages:
                message.tier = first_tiers.setdefault(message.group, message.tier)
        expected = self._result_or_error(
            lambda: self.model.publish(messages, max_depth=self.max_depth, arrival=arrival)
        )
        if lose_reply and isinstance(expected, str):  # A rejected call runs again on retry.
            expected = self._result_or_error(
                lambda: self.model.publish(messages, max_depth=self.max_depth, arrival=arrival)
            )
        assert self._result_or_error(lambda: self._perform(call, lose_reply=lose_reply)) == expected
        if isinstance(expected, dict):
            self._record_call(call)

    @step(when=lambda self: self.completed_calls, target_index=choices)
    def replay_call(self, *, target_index: int) -> None:
        """Replay a successful call, which must have no effect."""
        call = pick(self.completed_calls, target_index)
        self._result_or_error(lambda: self.transport.perform(call))

    # Scheduled messages

    @step(
        weight=3,
        when=lambda self: self._get_delayed_messages(),
        target_index=choices,
        due=st.sampled_from(("cancel", "cancel", "cancel", FUTURE, "+0", PAST)),
        is_due=st.sampled_from((False, False, True)),
        lose_reply=st.booleans(),
    )
    def change_schedule(
        self, *, target_index: int, due: str, is_due: bool, lose_reply: bool
    ) -> None:
        """Cancel or reschedule a message, even if it is already due."""
        groups, delayed = self.model.groups, self._get_delayed_messages()
        heads = [m for m in self.model.get_held_in_groups() if groups[m.group].head is m]
        message = pick([*delayed, *heads, *heads], target_index)
        if is_due and not message.is_due:
            self._make_due(message)
            self.min_wakeup_tier = NO_TIER
        message_id = message.id
        if due == "cancel":
            expected = self.model.cancel(message_id)
            self._assert_applied_once(
                calls.scheduling.cancel(self.prefix, message_id), expected, lose_reply=lose_reply
            )
        else:
            call = calls.scheduling.reschedule(self.prefix, message_id, due)
            self._assert_applied_per_send(
                call, lambda: self.model.reschedule(message_id, due), lose_reply=lose_reply
            )

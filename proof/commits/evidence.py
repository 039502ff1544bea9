"""Decide whether a worker was right to exhaust a message for a crash or a timeout.

An injected fault can exhaust a healthy message, for example by killing its quarantined call. Such a
verdict is accepted only if the recorded calls and disruptions account for it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Literal, NamedTuple

CRASH_LIMIT = 3
"""The default of MAX_CRASHES."""
# A call without a recorded end can't have run for longer. The bound guards against pid reuse.
MAX_CALL_SECONDS = 30.0
# A disruption this close to a call can still prevent its lease from being renewed or settled.
MARGIN_SECONDS = 3.0
# The worker starts timing a call slightly before the middleware records it.
TIMING_TOLERANCE_SECONDS = 0.25


class Call(NamedTuple):
    """A handler call, including its middleware."""

    message_ids: tuple[str, ...]
    pid: int
    start: float
    end: float | None
    """None if the process died during the call."""
    crashes: int = 0
    token: int = 0
    timeout: float | None = None

    @property
    def latest_end(self) -> float:
        return self.start + MAX_CALL_SECONDS if self.end is None else self.end


class Disruption(NamedTuple):
    """An injected fault. It affects one process, one lease or, if neither is given, all calls."""

    effect: Literal["kill", "orphan", "stop", "release", "stall"]
    start: float
    end: float
    pid: int | None = None
    token: int | None = None

    @property
    def is_global(self) -> bool:
        return self.pid is None and self.token is None

    def hits(self, call: Call) -> bool:
        """Return whether the fault could have affected a call or its settlement."""
        if self.pid not in (None, call.pid) or self.token not in (None, call.token):
            return False
        end = call.start if self.is_global and call.end is None else call.latest_end
        return self.start - MARGIN_SECONDS <= end and call.start <= self.end + MARGIN_SECONDS


class Evidence:
    """The handler calls and injected faults of a run."""

    def __init__(self, calls: Iterable[Call] = (), disruptions: Iterable[Disruption] = ()) -> None:
        self._disruptions = list(disruptions)
        self._by_message: dict[str, list[Call]] = defaultdict(list)
        self._by_process: dict[int, list[Call]] = defaultdict(list)
        for call in calls:
            self._by_process[call.pid].append(call)
            for message_id in call.message_ids:
                self._by_message[message_id].append(call)

    def justifies(self, message_id: str, reason: str, at: float) -> bool:
        """Return whether a call before `at` accounts for a crash or timeout verdict."""
        return bool(self._find_causes(message_id, reason, at))

    def find_last_start(self, message_id: str, reason: str, at: float) -> float:
        """Return the earliest time at which the last call before a verdict may have begun.

        A loss can undo a verdict before it is recorded, so an earlier call may have caused it too.
        """
        starts = [call.start for call in self._by_message[message_id] if call.start <= at]
        causes = [call.start for call in self._find_causes(message_id, reason, at)]
        return min([max(starts, default=at), *causes])

    def was_interrupted(self, message_id: str) -> bool:
        """Return whether a fault other than the message's own hang hit its quarantined call."""
        return any(
            fault.effect != "stall" or fault.token is None
            for call in self._by_message[message_id]
            if call.crashes >= CRASH_LIMIT - 1
            for fault in self._find_disruptions(call)
        )

    def get_calls(self, message_id: str) -> list[Call]:
        """Return the calls that included a message."""
        return self._by_message[message_id]

    def may_be_released(self, call: Call) -> bool:
        """Return whether an operator or a shutdown may have ended a call's lease while it ran."""
        effects = {fault.effect for fault in self._find_disruptions(call)}
        return not effects.isdisjoint(("release", "stop", "orphan"))

    def get_claim_times(self, message_id: str) -> list[float]:
        """Return when each lease began under which a handler was called with the message."""
        return [call.token / 1_000_000 for call in self._by_message[message_id]]

    def was_orphaned(self, pid: int, start: float, end: float) -> bool:
        """Return whether a process's supervisor was killed in a period."""
        return any(
            fault.effect == "orphan" and fault.pid == pid and start <= fault.start <= end
            for fault in self._disruptions
        )

    def describe(self, message_id: str, at: float) -> str:
        """Describe the last call of a message before `at`."""
        calls = [call for call in self._by_message[message_id] if call.start <= at]
        if not calls:
            return "it never ran"
        call = max(calls, key=lambda call: call.start)
        effects = sorted({fault.effect for fault in self._find_disruptions(call)})
        return (
            f"last call: pid {call.pid}, {at - call.start:.1f} s earlier,"
            f" size {len(call.message_ids)}, crashes {call.crashes}, alone {self._is_alone(call)},"
            f" ended {call.end is not None}, disruptions {effects}"
        )

    def _find_causes(self, message_id: str, reason: str, at: float) -> list[Call]:
        calls = [
            call
            for call in self._by_message[message_id]
            if call.start <= at and len(call.message_ids) == 1
        ]
        if reason == "timeout":
            return list(filter(self._has_timed_out, calls))
        return [
            call
            for call in calls
            if reason == "poison" and call.crashes >= CRASH_LIMIT - 1
            if self._has_timed_out(call) or (self._is_alone(call) and self._find_disruptions(call))
        ]

    def _has_timed_out(self, call: Call) -> bool:
        if call.timeout is None:
            return False
        stalls = [fault for fault in self._find_disruptions(call) if fault.effect == "stall"]
        if call.end is None:
            return bool(stalls)
        is_overdue = call.end - call.start >= call.timeout - TIMING_TOLERANCE_SECONDS
        # A process can be suspended just outside the recorded part of the call.
        return is_overdue or any(fault.pid == call.pid for fault in stalls)

    def _is_alone(self, call: Call) -> bool:
        return not any(
            other is not call and other.start < call.latest_end and call.start < other.latest_end
            for other in self._by_process[call.pid]
        )

    def _find_disruptions(self, call: Call) -> list[Disruption]:
        return [fault for fault in self._disruptions if fault.hits(call)]

"""Run middleware around a handler call and expose the outcome to it."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any, cast

from groupqueue import signals
from groupqueue.core.exception_chains import get_exc_info
from groupqueue.core.settlements import Outcome
from groupqueue.handlers.call import CallOutcome
from groupqueue.middleware import Call, MiddlewareStack, installed
from groupqueue.worker.call import CallResult, HandlerCall
from groupqueue.worker.execution.database_connections import with_commit_check
from groupqueue.worker.execution.failures import get_failure_result, get_failure_signal

log = logging.getLogger("groupqueue.worker")

_CALL_OUTCOMES: Mapping[Outcome, CallOutcome] = {
    "retry": "retried",
    "crash": "retried",
    "release": "snoozed",
    "halt": "exhausted",
    "dead": "exhausted",
    "dead_group": "exhausted",
}


def get_middleware(call: HandlerCall) -> CallMiddleware | None:
    """Return the middleware to run around a call, or None if there is none."""
    middleware = installed(call.queue)
    return CallMiddleware(middleware, call) if middleware else None


class CallMiddleware(MiddlewareStack):
    """Shows the result to middleware. If a required one fails on exit, so does the call."""

    entry_error: BaseException | None = None
    """The error of a required middleware on entry. If set, the handler must not be called."""
    _result: CallResult | None = None
    _has_failed_on_exit = False

    def __init__(self, middleware: Sequence[Any], call: HandlerCall) -> None:
        self._handler_call = call
        self._view = Call(handler=call.handler, deliveries=tuple(call.deliveries))
        self.has_required = False
        for instance in middleware:
            if getattr(instance, "required", False) and getattr(instance, "handling", None):
                self.has_required = call.awaits_commit = True
        super().__init__(with_commit_check(middleware), self._view)

    def __enter__(self) -> None:
        self.entry_error = super().__enter__()

    async def __aenter__(self) -> None:
        self.entry_error = await super().__aenter__()

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        if failure := self._get_exit_failure():
            signals.send(signals.message_failed, self._view.handler, **failure)

    async def __aexit__(self, *_: object) -> None:
        await super().__aexit__()
        if failure := self._get_exit_failure():
            await signals.asend(signals.message_failed, self._view.handler, **failure)

    def record(self, result: CallResult) -> None:
        """Record the result so far, before the middleware exits."""
        call, view, settlement = self._handler_call, self._view, result.settlement
        if self.has_required:
            call.close_scope()
        self._result, view.done, view.error = result, len(result.finished), result.error
        view.reason, view.retry_seconds = "", None
        if settlement is None:
            view.outcome = "handled"
            return
        view.deliveries = (*result.finished, *call.get_unfinished(result.finished))
        if result.error is None:  # The lease was lost.
            view.outcome = None
            return
        view.outcome = "retried" if result.is_split else _CALL_OUTCOMES[settlement.outcome]
        if settlement.is_cancel:
            view.outcome = "cancelled"
        elif view.outcome == "exhausted":
            view.reason = settlement.value
        else:
            view.retry_seconds = int(settlement.value) / 1000

    def take_result(self) -> CallResult:
        """Return the final result, after the middleware has exited."""
        result, self._result, self.entry_error = cast(CallResult, self._result), None, None
        return result

    def _exit_failed(self, error: BaseException) -> None:
        if not self._view.done:
            log.error(
                "A required middleware raised an error after the attempt had already failed",
                exc_info=get_exc_info(error),
                extra={"action": "middleware_failed"},
            )
            return
        for delivery in self._view.deliveries:
            delivery.take_back()
        self._has_failed_on_exit = True
        self.record(get_failure_result(self._handler_call, error, ()))

    def _get_exit_failure(self) -> dict[str, Any] | None:
        if self._has_failed_on_exit and self._result and self._result.is_failure:
            return get_failure_signal(self._handler_call, self._result)
        return None

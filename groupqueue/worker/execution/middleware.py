"""Run middleware around a handler call and expose the outcome to it."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any, cast

from django.dispatch import Signal

from groupqueue import signals
from groupqueue.core.exception_chains import get_exc_info
from groupqueue.handlers.call import CallOutcome
from groupqueue.middleware import Call, MiddlewareStack
from groupqueue.registry.middleware import installed
from groupqueue.worker.call import AttemptOutcome, CallResult, HandlerCall
from groupqueue.worker.execution.database_connections import with_commit_check
from groupqueue.worker.execution.failures import get_failure_result, get_failure_signal

log = logging.getLogger("groupqueue.worker")

_CALL_OUTCOMES: Mapping[AttemptOutcome, CallOutcome | None] = {
    AttemptOutcome.FAILED: "retried",
    AttemptOutcome.TIMED_OUT: "retried",
    AttemptOutcome.SNOOZED: "snoozed",
    AttemptOutcome.DECLINED: "declined",
    AttemptOutcome.CANCELLED: "cancelled",
    AttemptOutcome.SPLIT: "retried",
    AttemptOutcome.PASSED_ON: "snoozed",
    AttemptOutcome.INTERRUPTED: None,
}


def get_middleware(call: HandlerCall) -> CallMiddleware | None:
    """Return the middleware to run around a call, or None if there is none."""
    middleware = installed(call.queue)
    return CallMiddleware(middleware, call) if middleware else None


class CallMiddleware(MiddlewareStack):
    """The middleware of one call, as a context manager.

    Call `record()` inside the block, so that middleware sees the outcome when it exits. Call
    `take_result()` afterwards: if a required middleware fails on exit, the call fails too.
    """

    entry_error: BaseException | None = None
    """The error of a required middleware on entry. If set, the handler must not be called."""
    _result: CallResult | None = None
    _has_failed_on_exit = False

    def __init__(self, middleware: Sequence[Any], call: HandlerCall) -> None:
        self._handler_call = call
        self._view = Call(handler=call.handler, deliveries=tuple(call.deliveries))
        """The public description of the call, which each middleware receives."""
        self.has_required = False
        """Whether any middleware has `required = True`, so that its errors fail the call."""
        for instance in middleware:
            # Only middleware with a `handling` method runs around handlers.
            if getattr(instance, "required", False) and getattr(instance, "handling", None):
                self.has_required = True
                call.awaits_commit = True  # The middleware may roll back the handler's writes.
        super().__init__(with_commit_check(middleware), self._view)

    def __enter__(self) -> None:
        self.entry_error = super().__enter__()

    async def __aenter__(self) -> None:
        self.entry_error = await super().__aenter__()

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        if failure := self._get_exit_failure():
            signal, arguments = failure
            signals.send(signal, self._view.handler, **arguments)

    async def __aexit__(self, *_: object) -> None:
        await super().__aexit__()
        if failure := self._get_exit_failure():
            signal, arguments = failure
            await signals.asend(signal, self._view.handler, **arguments)

    def record(self, result: CallResult) -> None:
        """Record the result so far, before the middleware exits."""
        call = self._handler_call
        if self.has_required:
            # Threads that the handler left running must not query without the middleware's setup.
            call.close_scope()
        self._result = result

        # Reset every field, because a failure on exit records a second result.
        view = self._view
        view.done = len(result.finished)
        view.error = result.error
        if result.settlement is None:  # All messages are finished.
            view.outcome = "handled"
            view.reason = ""
            view.retry_seconds = None
            return
        reason = result.exhausted_reason
        view.outcome = _CALL_OUTCOMES[result.outcome] if reason is None else "exhausted"
        view.reason = reason or ""
        view.retry_seconds = result.retry_seconds if view.outcome else None
        # `Call.delivery` expects the finished messages first, also in a batch of several groups.
        view.deliveries = (*result.finished, *call.get_unfinished(result.finished))

    def take_result(self) -> CallResult:
        """Return the final result, after the middleware has exited."""
        result = cast(CallResult, self._result)
        # Drop the errors, whose tracebacks refer back to this object.
        self._result = None
        self.entry_error = None
        return result

    def _exit_failed(self, error: BaseException) -> None:
        """Fail all messages, since the middleware that raised may not have committed their work.

        `MiddlewareStack` calls this when a required middleware raises an error on exit.
        """
        if not self._view.done:
            log.error(
                "A required middleware raised an error after the attempt had already failed",
                exc_info=get_exc_info(error),
                extra={"action": "middleware_failed"},
            )
            return
        for delivery in self._view.deliveries:
            delivery.take_back()  # Undo its acknowledgement.
        self._has_failed_on_exit = True
        self.record(get_failure_result(self._handler_call, error, finished=()))

    def _get_exit_failure(self) -> tuple[Signal, dict[str, Any]] | None:
        """Return the signal to send, and its arguments, if a middleware failed the call on exit."""
        if self._has_failed_on_exit and self._result:
            return get_failure_signal(self._handler_call, self._result)
        return None

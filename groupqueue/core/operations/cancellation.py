"""Cancel one message of a known group, or find the waiting messages of a topic."""

from __future__ import annotations

from groupqueue.core import calls
from groupqueue.core.calls import Flow
from groupqueue.core.calls.tasks import Cancellation


def cancel(prefix: str, request: Cancellation, cursors: dict[str, str] | None = None) -> Flow[str]:
    """Return "ok", "leased" or "gone".

    To search a group only once, cancel its messages from last to first, with the same `cursors`.
    """
    cursors, status = {} if cursors is None else cursors, "more"
    while status == "more":
        call = calls.tasks.cancel_message(prefix, request, cursors.get(request.group, ""))
        status, cursors[request.group] = yield call
    return status

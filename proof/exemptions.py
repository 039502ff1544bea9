"""The cases in which a checker accepts what would otherwise be a violation.

Each quotes the sentence that allows it, applies only within a window of time, and is counted in the
run's report. The history checker's are listed here, and the end-to-end test's in
commits/exemptions.py.
"""

from __future__ import annotations

from typing import NamedTuple


class Exemption(NamedTuple):
    """A kind of violation that the documentation allows."""

    name: str
    page: str
    """Relative to the repository, or a row from `cite_rare_case`."""
    sentence: str


def cite_rare_case(row: int) -> str:
    """Return the `page` of an exemption that quotes a row of the manual's table of rare cases."""
    return f"docs/reference/rare-cases.md#{row}"


FORGOTTEN_LEASE = Exemption(
    "lease lost in a failover",
    "docs/concepts/guarantees.md",
    "If either assumption fails, messages can be lost, repeated or handled out of order.",
)
"""The lease was granted while a failover's primary had no replica."""
SUSPECT = Exemption(
    "suspect beyond the crash limit",
    "docs/concepts/leases.md",
    "It's exhausted, with the reason `poison`, once it has reached `MAX_CRASHES` and is proven to"
    " have caused its last crash.",
)
"""The worker has asked for the evidence of the last crash, under the same lease."""
ANY_HEAD = Exemption(
    "release without an id",
    "groupqueue/lua/README.md",
    "A release with an empty id matches any head, because a worker that lost the reply to"
    " `supersede` doesn't know which message is first.",
)
"""The release acknowledges nothing, and its lease is still valid."""
LATE_REPEAT = Exemption(
    "call repeated after ten minutes",
    "docs/internals/decisions.md",
    "The server keeps each publisher's latest number for ten minutes, which is longer than any call"
    " is retried.",
)
LATE_FETCH = Exemption(
    "fetch abandoned ten minutes ago",
    "groupqueue/lua/README.md",
    "sequence number of the worker's last abandoned fetch | 10 minutes after recovery",
)

HISTORY_EXEMPTIONS = (FORGOTTEN_LEASE, SUSPECT, ANY_HEAD, LATE_REPEAT, LATE_FETCH)

"""The documented tenant middleware, and one that breaks a schedule."""

from groupqueue import Outgoing
from tests.markdown import DOCS, blocks, section

exec(blocks(section(DOCS / "middleware.md", "Tenants"), "python")[0].text)


class BrokenSchedule:
    required = True

    def publishing(self, message: Outgoing, queue: str) -> None:
        if message.topic == "broken_tick":
            raise LookupError("no headers for this schedule")

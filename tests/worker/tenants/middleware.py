"""The documented tenant middleware, and a middleware that makes a periodic message fail."""

from groupqueue import Outgoing
from tests.markdown import DOCS, blocks, section

exec(blocks(section(DOCS / "recipes/tenants.md", "The middleware"), "python")[0].text)


class BrokenSchedule:
    required = True

    def publishing(self, message: Outgoing, queue: str) -> None:
        if message.topic == "broken_tick":
            raise LookupError("no headers for this schedule")

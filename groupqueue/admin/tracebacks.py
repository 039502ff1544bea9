"""Show a traceback from the project's own code onwards."""

from __future__ import annotations

import re
from itertools import dropwhile

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Text

# A frame and its source lines. In an exception group, each line has a margin such as "  | ".
_FRAME = re.compile(
    r'^(?P<margin>(?: +\| )?)  File "(?P<path>[^"\n]*)", line \d+, in (?P<function>.*)\n'
    r"(?:(?P=margin)    .*\n)*",
    re.MULTILINE,
)
_STACK = re.compile(f"(?:{_FRAME.pattern})+", re.MULTILINE)
# The worker may be installed elsewhere than this process, so only the ends of paths are compared.
_WORKER_PATH = re.compile(
    r"/groupqueue/(?:common|database|handlers|integrations|outbox|registry|tasks|testing|worker)/"
    r"|/groupqueue/middleware\.py|/django[/_]tasks/|/asgiref/|/asyncio/|/contextlib\.py"
)


def traceback_blocks(traceback: str, name: str, *, block_id: str, caption: str) -> list[Text]:
    """Return the traceback of the task or topic `name`, and the whole text in a closed section."""
    full = formatting.escape_lines(traceback)
    function = name.rpartition(".")[2]
    short = _STACK.sub(lambda stack: _trim_stack(stack.group(), function), full)
    blocks = [Text(id=block_id, caption=caption, text=short)]
    if short != full:
        caption = _("%s, with the worker's frames") % caption
        blocks.append(Text(id=f"{block_id}-full", caption=caption, text=full, is_closed=True))
    return blocks


def _trim_stack(stack: str, function: str) -> str:
    frames = list(dropwhile(_is_worker_frame, _FRAME.finditer(stack)))
    if not frames:  # The worker itself raised the error.
        return stack
    if frames[0].start() == 0:  # For example, the stack of an exception that the task caught.
        return stack
    # The project's middleware and decorators come before the task.
    own = (item for item in frames if item["function"] == function and not _is_worker_frame(item))
    return stack[next(own, frames[0]).start() :]


def _is_worker_frame(frame: re.Match[str]) -> bool:
    return bool(_WORKER_PATH.search(frame["path"]))

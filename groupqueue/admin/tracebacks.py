"""Show a traceback from the project's own code onwards."""

from __future__ import annotations

from django.utils.translation import gettext as _

from groupqueue.admin import formatting
from groupqueue.admin.components import Text
from groupqueue.core.tracebacks import trim_traceback


def traceback_blocks(traceback: str, name: str, *, block_id: str, caption: str) -> list[Text]:
    """Return the traceback of the task or topic `name`, and the whole text in a closed section."""
    full = formatting.escape_lines(traceback)
    short = trim_traceback(full, name)
    blocks = [Text(id=block_id, caption=caption, text=short)]
    if short != full:
        caption = _("%s, with the worker's frames") % caption
        blocks.append(Text(id=f"{block_id}-full", caption=caption, text=full, is_closed=True))
    return blocks

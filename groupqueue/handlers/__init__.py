"""Declare handlers, and look them up by topic."""

from __future__ import annotations

from typing import TYPE_CHECKING

from groupqueue.common.lazy_exports import export_lazily
from groupqueue.handlers.registry import autodiscover as autodiscover
from groupqueue.handlers.registry import discover as discover
from groupqueue.handlers.registry import exhausts_on_first_crash as exhausts_on_first_crash
from groupqueue.handlers.registry import get_handler as get_handler
from groupqueue.handlers.registry import get_once_databases as get_once_databases
from groupqueue.handlers.registry import get_unimported_modules as get_unimported_modules
from groupqueue.handlers.registry import has_variants as has_variants
from groupqueue.handlers.registry import registered as registered

if TYPE_CHECKING:
    from groupqueue.handlers.base import Handler as Handler
    from groupqueue.handlers.decorator import handler as handler

# A handler can publish, and publishing imports this package.
export_lazily(globals(), {"base": "Handler", "decorator": "handler"})

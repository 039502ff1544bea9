"""The JSON fields of a subcommand that is refused before its action runs."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from groupqueue.actions.base import ActionResult
from groupqueue.management.base import Options


def add_fields(refusal: ActionResult, options: Options) -> ActionResult:
    """Give a refusal the fields that its subcommand has when there is nothing to do.

    Counts are 0, and values that only the action would have read are None.
    """
    group = options.get("group")
    fields_by_subcommand: dict[str, dict[str, Any]] = {
        "cancel": {"id": options.get("id")},
        "drop": {"letters": 0},
        "edit": {"group": group},
        "purge": {"group": group, "messages": 0} if group else {"messages": 0, "remaining": None},
        "rate": {"rate": options.get("rate"), "former": None, "group": group},
        "redrive": {"letters": 0},
        "release": {"group": group, "holder": None},
        "reschedule": {"id": options.get("id")},
        "resume": {"group": group} if group else {"groups": 0, "left_alone": 0},
        "resume-topic": {"topic": options.get("topic")},
        "retry": {"group": group},
        "run-again": {"id": options.get("id")},
        "skip": {"group": group, "id": options.get("id")},
    }
    return replace(refusal, data=fields_by_subcommand.get(options["verb"], {}))

"""Parse the documented state transition tables."""

from tests.markdown import DOCS, rows

PAGE = DOCS / "internals/state-transitions.md"
TIME_PASSES = "(time passes)"

Transitions = set[tuple[str, str, str]]


def get_transitions(heading: str, *, include_loops: bool = False) -> Transitions:
    """Return the (source, target, trigger) tuples of the table under a heading."""
    return {
        (source, target, TIME_PASSES if trigger.startswith("(") else trigger.strip("`"))
        for source, target, triggers in rows(PAGE, heading)
        for trigger in triggers.split(", ")
        if include_loops or source != target
    }

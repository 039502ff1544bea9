"""Tests for the simulator's plans: their format, their generator and their shrinking."""

from __future__ import annotations

from typing import get_args

import pytest

from proof.simulation import steps
from proof.simulation.mutants import read_reverts
from proof.simulation.random_plans import generate_plan
from proof.simulation.saved_plans import list_saved_plans, read_plan
from proof.simulation.shrinking import shrink
from proof.simulation.steps import InvalidPlan, Plan, parse_plan

SEEDS = range(300)


def test_plan_survives_its_text_format() -> None:
    for seed in SEEDS[:30]:
        plan = generate_plan(seed)
        assert parse_plan(str(plan)) == plan


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("flsuh", "line 2: unknown step 'flsuh'"),
        ("wait minutes=1", "line 2: wait has no field 'minutes'"),
        ("wait seconds=soon", "line 2: seconds must be a number, got 'soon'"),
        ("setup", "line 2: only the first step can be a setup"),
        ("enqueue\noperate action=purge subject=m0", "line 3: purge needs a group"),
        ("trap effect=melt", "line 2: effect must be one of .*, got 'melt'"),
        ("setup workers=0", "line 2: workers must be from 1 to"),
        ("rollback shard=7", "line 2: shard must be from 0 to 2, got 7"),
        ("jump seconds=-5", "line 2: seconds must be from 0 to"),
        ("operate action=reshard", "line 2: reshard needs a value"),
        ("operate action=purge", "line 2: purge needs a subject"),
        ("enqueue\nenqueue", "line 3: each message needs a name of its own"),
        ('trap site="SELECT kept', "line 2: No closing quotation"),
    ],
)
def test_invalid_line_is_named(line: str, error: str) -> None:
    with pytest.raises(InvalidPlan, match=error):
        parse_plan(f"flush  # A comment.\n{line}")


def test_empty_plan_is_rejected() -> None:
    with pytest.raises(InvalidPlan, match="empty"):
        parse_plan("# Only a comment.\n")


def test_seeds_generate_every_step_action_effect_and_task() -> None:
    generated = [step for seed in SEEDS for step in generate_plan(seed).steps]

    assert {type(step) for step in generated} == set(get_args(steps.Step))
    for field, choices in [
        ("action", steps.ActionName),
        ("effect", steps.Effect),
        ("task", steps.TaskName),
        ("behaviour", steps.Behaviour),
    ]:
        values = {getattr(step, field) for step in generated if hasattr(step, field)}
        # A restore can't notice a dump that is loaded just after its last check.
        # The checker can't see the sends of equal calls, whose payloads lack their names.
        assert values == set(get_args(choices)) - {"load", "discard", "equal"}


def test_shrinking_keeps_only_what_the_failure_needs() -> None:
    plan = parse_plan(
        """
        setup workers=2 latency=0.01 seed=7
        trap name=t0 site=restore effect=freeze
        enqueue messages=m0,m1 groups=a,b behaviour=declines transaction=commit
        reach name=t0
        kill
        rollback count=8
        release name=t0
        """
    )

    def fails(candidate: Plan) -> bool:
        has_decline = any(getattr(step, "behaviour", "") == "declines" for step in candidate.steps)
        return has_decline and any(
            isinstance(s, steps.Flush | steps.Rollback) for s in candidate.steps
        )

    assert shrink(plan, fails) == parse_plan("enqueue behaviour=declines\nflush")


def test_every_saved_plan_is_valid_and_has_a_revert() -> None:
    paths = list_saved_plans()

    assert all(read_plan(path).steps for path in paths)
    assert {path.stem for path in paths} == read_reverts().keys()

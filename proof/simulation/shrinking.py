"""Reduce a failing plan to the steps that matter."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import fields, replace

from proof.simulation import steps
from proof.simulation.steps import Plan, Setup, Step

# The other fields say what a step is about, so their defaults are no simpler.
OPTIONAL_FIELDS = ("behaviour", "transaction", "process", "when", "effect", "occurrence", "count")


def shrink(plan: Plan, fails: Callable[[Plan], bool]) -> Plan:
    """Simplify a plan until no single change leaves it failing."""
    tried = {plan}
    position = 0
    has_changed = False
    while True:
        variants = list(_list_variants(plan))
        if position >= len(variants):
            if not has_changed:
                return plan
            position, has_changed = 0, False
            continue
        variant = variants[position]
        if variant not in tried and fails(variant):
            plan, has_changed = variant, True
        else:
            position += 1
        tried.add(variant)


def _list_variants(plan: Plan) -> Iterator[Plan]:
    for field in fields(Setup):
        if getattr(plan.setup, field.name) != field.default:
            yield replace(plan, setup=replace(plan.setup, **{field.name: field.default}))  # type: ignore[arg-type]
    for step in plan.steps:
        if isinstance(step, steps.Trap | steps.Stall):
            others = [other for other in plan.steps if getattr(other, "name", "") != step.name]
            yield replace(plan, steps=tuple(others))
    for index in reversed(range(len(plan.steps))):
        yield replace(plan, steps=plan.steps[:index] + plan.steps[index + 1 :])
    for index, step in enumerate(plan.steps):
        for simpler in _simplify(step):
            yield replace(plan, steps=(*plan.steps[:index], simpler, *plan.steps[index + 1 :]))


def _simplify(step: Step) -> Iterator[Step]:
    if isinstance(step, steps.Enqueue) and "," in step.messages:
        names, groups = step.messages.split(","), step.groups.split(",")
        yield replace(
            step, messages=",".join(names[:-1]), groups=",".join(groups[: len(names) - 1])
        )
    if isinstance(step, steps.Rollback | steps.Split):
        yield steps.Flush()
    if isinstance(step, steps.Split):
        yield steps.Rollback(step.site, step.count, step.shard)
    for field in fields(step):
        if field.name in OPTIONAL_FIELDS and getattr(step, field.name) != field.default:
            yield replace(step, **{field.name: field.default})  # type: ignore[arg-type]

"""Simulate the durable protocol under faults. Without options, run what CI runs."""

from __future__ import annotations

import argparse
import gc
import itertools
import json
import math
import signal
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from proof.simulation import probes
from proof.simulation.campaign import Campaign
from proof.simulation.random_plans import PROFILES, generate_plan
from proof.simulation.saved_plans import find_plan, list_saved_plans, read_plan
from proof.simulation.servers import find_missing_requirements
from proof.simulation.simulator import Simulator, start_simulator
from proof.simulation.small_worlds import list_plans, list_worlds
from proof.simulation.steps import InvalidPlan, Plan

FIXED_SEEDS = range(225)
FIXED_SMALL_PLANS = 100


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 0 if all runs have passed, 1 if any has failed, or 2 if nothing could run."""
    parser = _create_parser()
    options = parser.parse_args(arguments)
    is_default = not (options.plan or options.saved or options.small or _selects_seeds(options))
    paths = [find_plan(name) for name in options.plan]
    if options.saved or is_default:
        paths += [*list_worlds().values(), *list_saved_plans()]
    try:
        saved = [(path.stem, read_plan(path), path) for path in paths]
    except InvalidPlan as error:
        parser.error(str(error))
    if options.count is not None and options.count < 1:
        parser.error(f"--count must be at least 1, got {options.count}")
    if missing := find_missing_requirements():
        parser.error(f"the simulator requires {', '.join(missing)}")

    # An exception would arrive in whichever actor is running, and the product could swallow it.
    interruptions: list[int] = []
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, lambda number, _frame: interruptions.append(number))
    max_seconds = options.seconds or math.inf
    with start_simulator() as simulator:
        evidence = None if options.first_violation else options.evidence
        campaign = Campaign(
            simulator,
            evidence,
            shrinks=not options.no_shrink,
            with_digest=options.digest,
            should_stop=lambda: bool(interruptions),
        )
        generated = _generate(simulator, options, is_default=is_default)
        searches = ((label, plan, None) for label, plan in generated)
        for label, plan, path in itertools.chain(saved, searches):
            outcome = campaign.run(label, plan, path=path, prints_trace=options.trace)
            if options.record:
                _record(options.record, label, plan, simulator)
            if options.first_violation:
                has_failed_enough = bool(outcome.verdict.violations)
            else:
                has_failed_enough = len(campaign.failures) >= options.max_failures
            if interruptions or has_failed_enough or campaign.seconds > max_seconds:
                break
        campaign.print_report()
    if campaign.failures:
        return 1
    if not campaign.runs:
        parser.error(f"the search has no plans from --seed {options.seed} on")
    return 128 + interruptions[0] if interruptions else 0


def _create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m proof.simulation", description=__doc__)
    add = parser.add_argument
    add("--plan", action="append", default=[], help="run a saved plan, by its name or path")
    add("--saved", action="store_true", help="run all saved plans, and each small world as it is")
    add(
        "--small",
        nargs="?",
        const="all",
        choices=["all", *list_worlds()],
        help="search small worlds instead; --seed and --count then select a part of the search",
    )
    add("--seed", type=int, help="run random plans from this seed on (default: 0)")
    add("--count", type=int, help="the number of seeds (default: 1, or unlimited with --seconds)")
    add("--seconds", type=float, help="start no more runs after this time")
    add("--profile", choices=PROFILES, default="", help="only generate this kind of world")
    add("--max-failures", type=int, default=10, help="stop after this many (default: 10)")
    add("--no-shrink", action="store_true", help="only save a failure's plan and trace")
    add("--first-violation", action="store_true", help="stop at it, and keep no evidence")
    add("--trace", action="store_true", help="print each run's plan and trace")
    add("--digest", action="store_true", help="print a hash of each run's trace")
    add("--record", type=Path, help="append each plan and its probes to this file, for mutants.py")
    add(
        "--evidence",
        type=Path,
        default=Path("build", "simulation"),
        help="the folder for the plans and traces of failures (default: %(default)s)",
    )
    return parser


def _record(path: Path, label: str, plan: Plan, simulator: Simulator) -> None:
    reached = sorted(probes.take_reached(simulator.redis_log))
    with path.open("a") as file:
        print(json.dumps({"label": label, "plan": str(plan), "probes": reached}), file=file)


def _selects_seeds(options: argparse.Namespace) -> bool:
    return any(value is not None for value in (options.seed, options.count, options.seconds))


def _list_seeds(options: argparse.Namespace) -> Iterable[int]:
    if not _selects_seeds(options):
        return ()
    first = options.seed or 0
    if options.count is None and options.seconds:
        return itertools.count(first)
    return range(first, first + (1 if options.count is None else options.count))


def _generate(
    simulator: Simulator, options: argparse.Namespace, *, is_default: bool
) -> Iterator[tuple[str, Plan]]:
    """Yield the label and the plan of each run of the searches."""
    if options.small:
        names = list_worlds() if options.small == "all" else [options.small]
        plans = list_plans(simulator, names)[options.seed :][: options.count]
        gc.collect()
        gc.freeze()  # Otherwise, each collection between runs would visit all of these plans.
        yield from plans
        return
    for seed in FIXED_SEEDS if is_default else _list_seeds(options):
        yield f"seed {seed} {options.profile}".strip(), generate_plan(seed, options.profile)
    if is_default:
        yield from list_plans(simulator, list_worlds())[:FIXED_SMALL_PLANS]

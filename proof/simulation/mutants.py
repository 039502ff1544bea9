"""Show that the simulator can fail, by running it on broken copies of the package.

By default, each random mutant of the durable protocol is given those of CI's runs that execute its
statement. With --reverts, each saved plan's fix is undone instead, and that plan must fail.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from proof.mutate import (
    TIMEOUT_FACTOR,
    TIMEOUT_MARGIN_SECONDS,
    Mutant,
    copy_checkout,
    rewrite,
    sample,
)
from proof.simulation.probes import add_probes
from proof.simulation.saved_plans import to_file_name

ROOT = Path(__file__).parents[2]
REVERTS = Path(__file__).with_name("reverts.toml")
MUTATED = (
    "groupqueue/outbox/durable",
    "groupqueue/outbox/inbox",
    "groupqueue/outbox/senders",
    "groupqueue/lua/durable",
)
_FAILURE = re.compile(r"^FAILED (?!.*: outdated plan: )(.*)", re.MULTILINE)
_TOTALS = re.compile(r"^[\d,]+ runs? in ", re.MULTILINE)


class Edit(NamedTuple):
    """A replacement in one of the package's files."""

    file: str
    old: str
    new: str


class OutdatedRevert(Exception):
    """The text that a revert replaces is no longer in the package."""


def read_reverts() -> dict[str, list[Edit]]:
    """Return the edits that undo each saved plan's fix, by the plan's name."""
    entries = tomllib.loads(REVERTS.read_text())
    return {name: [Edit(**edit) for edit in edits] for name, edits in entries.items()}


@contextlib.contextmanager
def revert(copy: Path, edits: Sequence[Edit]) -> Iterator[None]:
    """Apply edits to a copy of the checkout for the duration of the block."""
    with contextlib.ExitStack() as stack:
        for edit in edits:
            path = copy / "groupqueue" / edit.file
            source = path.read_text() if path.exists() else ""
            if source.count(edit.old) != 1:
                raise OutdatedRevert(f"{edit.file} must contain this exactly once: {edit.old!r}")
            stack.enter_context(rewrite(path, source.replace(edit.old, edit.new).encode()))
        yield


def find_failure(copy: Path, arguments: Sequence[str], seconds: float | None = None) -> str:
    """Run the simulator in a copy of the checkout. Return its first violation, or "".

    A saved plan that merely fails to reach its points hasn't found a violation.
    """
    command = [sys.executable, "-m", "proof.simulation", "--first-violation", *arguments]
    environment = os.environ | {"PYTHONPATH": str(copy), "PYTHONDONTWRITEBYTECODE": ""}
    try:
        process = subprocess.run(
            command,
            cwd=copy,
            env=environment,
            capture_output=True,
            text=True,
            timeout=seconds,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"timed out after {seconds:.0f} s"
    if failure := _FAILURE.search(process.stdout):
        return failure[1]
    if not _TOTALS.search(process.stdout):
        return f"crashed: {process.stderr.strip().rpartition(os.linesep)[2]}"
    return ""


def check_reverts(copy: Path, names: Sequence[str], search: Sequence[str]) -> int:
    """Print whether each revert is noticed, and return the number that aren't."""
    unnoticed = 0
    for name, edits in read_reverts().items():
        if names and name not in names:
            continue
        try:
            with revert(copy, edits):
                failure = find_failure(copy, search or ["--plan", name])
        except OutdatedRevert as error:
            print(f"OUTDATED  {name}: {error}", flush=True)
            unnoticed += 1
            continue
        is_found = bool(failure) and not failure.startswith("crashed")
        print(f"{'found ' if is_found else 'MISSED'}    {name}  ({failure})", flush=True)
        unnoticed += not is_found
    return unnoticed


def record_runs(
    copy: Path, mutants: Sequence[Mutant], search: Sequence[str]
) -> tuple[str, list[list[Path]]]:
    """Run the search with a probe for each mutant. Return any failure, and each mutant's plans."""
    record = copy.parent / "runs.jsonl"
    probed: set[int] = set()
    with contextlib.ExitStack() as stack:
        for name in {mutant.path for mutant in mutants}:
            source = (copy / name).read_bytes()
            lines = {
                number: source.count(b"\n", 0, mutant.start) + 1
                for number, mutant in enumerate(mutants)
                if mutant.path == name
            }
            text, added = add_probes(name, source.decode(), lines)
            probed |= added
            stack.enter_context(rewrite(copy / name, text.encode()))
        if failure := find_failure(copy, [*search, f"--record={record}"]):
            return failure, []

    plans: list[list[Path]] = [[] for _ in mutants]
    for index, line in enumerate(record.read_text().splitlines()):
        run = json.loads(line)
        path = copy.parent / f"{index}-{to_file_name(run['label'])}.plan"
        path.write_text(run["plan"])
        for number, own_plans in enumerate(plans):
            if number in run["probes"] or number not in probed:
                own_plans.append(path)
    return "", plans


def check_mutants(copy: Path, options: argparse.Namespace, search: Sequence[str]) -> int:
    """Print the result for each mutant. Return 1 if the runs fail without one, or else 0."""
    mutants = sample(copy, options.seed, options.count, options.within)
    started_at = time.monotonic()
    failure, plans = record_runs(copy, mutants, search)
    if failure:
        print(f"The simulation fails without any mutant: {failure}")
        return 1
    seconds = TIMEOUT_MARGIN_SECONDS + TIMEOUT_FACTOR * (time.monotonic() - started_at)
    kills = Counter[str]()  # By the name of the plan.
    for mutant, own_plans in zip(mutants, plans, strict=True):
        path = copy / mutant.path
        source = path.read_bytes()
        description = mutant.describe(source)
        if not own_plans:
            print(f"UNREACHED {description}", flush=True)
            continue
        own_plans.sort(key=lambda plan: -kills[plan.stem])
        with rewrite(path, mutant.apply(source)):
            failure = find_failure(copy, [f"--plan={plan}" for plan in own_plans], seconds)
        if failure:
            kills[failure.partition(":")[0]] += 1
            print(f"killed    {description}  ({failure})", flush=True)
        else:
            print(f"SURVIVED  {description}  ({len(own_plans)} runs)", flush=True)
    print(
        f"{kills.total()} of {len(mutants)} mutants were killed; no run reaches {plans.count([])}"
    )
    return 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 1 if a revert goes unnoticed. Surviving mutants don't affect the exit code."""
    parser = argparse.ArgumentParser(prog="python -m proof.simulation.mutants", description=__doc__)
    add = parser.add_argument
    add("--reverts", nargs="*", metavar="NAME", help="undo these fixes, or all")
    add("--count", type=int, default=20, help="number of mutants (default: 20)")
    add("--seed", type=int, default=1, help="random seed of the sample (default: 1)")
    add("--within", nargs="+", default=MUTATED, help="paths to mutate")
    add("--search", default="", help="the simulator's options, such as --search='--count 100'")
    options = parser.parse_args(arguments)
    if unknown := set(options.reverts or ()) - set(read_reverts()):
        parser.error(f"{REVERTS.name} has no entry for {', '.join(sorted(unknown))}")
    search = shlex.split(options.search)
    with tempfile.TemporaryDirectory() as folder:
        copy = copy_checkout(ROOT, Path(folder))
        if options.reverts is None:
            return check_mutants(copy, options, search)
        return 1 if check_reverts(copy, options.reverts, search) else 0


if __name__ == "__main__":
    sys.exit(main())

"""Run the benchmarks of the manual's performance page in sequence, and rewrite its tables.

Each table is replaced as soon as its benchmark has finished. If a benchmark fails, the others
still run. The exit code is 1 if one failed. Goals aren't enforced here. The README's table is then
copied from the page. If only some parts run, with another version or machine than the page names,
their tables say so.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import platform
import re
import subprocess
import sys
import textwrap
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks import report
from benchmarks.peers.environments import ROOT
from benchmarks.server import running_server
from benchmarks.workloads.catalogue import WORKLOADS
from benchmarks.workloads.contenders import TASK
from groupqueue import __version__
from support.databases import find_program

PAGE = ROOT / "docs" / "reference" / "performance.md"
README = ROOT / "README.md"
TIMEOUT_SECONDS = 15 * 60
# The module and arguments of each part.
PARTS = {
    "workloads": ("workloads", "--only", *(w.name for w in WORKLOADS if not w.uses_database)),
    "inserts": ("workloads", "--only", *(w.name for w in WORKLOADS if w.uses_database)),
    "end_to_end": ("workloads.end_to_end",),
    "reconnecting": (
        "workloads.end_to_end",
        "--reconnect",
        "--only",
        "Celery",
        "*task",
        "Procrastinate",
    ),
    "computing": ("workloads.end_to_end", "--compute", "--only", "*task"),
    "flat_out": ("workloads.end_to_end", "--flat-out"),
    "bulk": ("workloads.bulk",),
    "coalescing": ("workloads.coalescing",),
    "postgresql": ("workloads.comparison",),
    "peers": ("peers", "--payloads=flights"),
    "capacity": ("capacity",),
    "task_capacity": ("workloads.task_capacity",),
    "latency": ("run", "--only", "idle_worker"),
    "idle": ("workloads.idle",),
    "durable": ("workloads.durable",),
    "requests": ("workloads.requests",),
    "flood": ("workloads.flood",),
    "neighbours": ("workloads.neighbours",),
    "outage": ("workloads.outage", "--rounds=1"),
    "pages": ("pages",),
    "startup": ("startup",),
    "scale": ("scale", "--no-drain"),
}
# The README's columns, each with its row on the page.
SUMMARY_QUEUES = {"groupqueue": TASK, "Celery": "Celery", "Procrastinate": "Procrastinate"}
# The README's rows, each with its table and column on the page.
SUMMARY_FIGURES = {
    "Requests per second, at full load": ("flat_out", "Requests per second"),
    "Tasks handled per second, at full load": ("flat_out", "Handled per second"),
    "Time added to a request (ms)": ("end_to_end", "Added to a request (ms)"),
    "Time until the task starts (ms)": ("end_to_end", "Until the handler starts (ms)"),
}


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.performance", description=__doc__)
    parser.add_argument("parts", nargs="*", help=f"the parts to run, of {', '.join(PARTS)}")
    parser.add_argument("--scale", type=float, default=1.0, help="load factor (default: 1.0)")
    parser.add_argument("--page", type=Path, default=PAGE, help="the Markdown file to update")
    options = parser.parse_args(arguments)
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown parts {sorted(unknown)}; choose from {', '.join(PARTS)}")
    note = describe_machine()
    if not options.parts:
        replace_tables(options.page, {"machine": note})
    if f"<!-- measured: machine -->\n\n{note}" in options.page.read_text():
        note = ""
    outcomes = {}
    for name in options.parts or PARTS:
        started = time.monotonic()
        outcome = run_part(name, [f"--scale={options.scale}"], options.page, note)
        outcomes[name] = outcome, time.monotonic() - started
    if options.page == PAGE:
        replace_tables(README, {"summary": summarize(PAGE.read_text())})
    for name, (outcome, seconds) in outcomes.items():
        print(f"{name}: {outcome} ({seconds:.0f} s)")
    return int(any(outcome != "ok" for outcome, _ in outcomes.values()))


def run_part(name: str, arguments: Sequence[str], page: Path, note: str = "") -> str:
    """Run a benchmark, copy its tables to the page below `note`, and return the outcome."""
    module, *own_arguments = PARTS[name]
    output = report.FOLDER / f"{name}.json"
    output.unlink(missing_ok=True)
    command = [sys.executable, "-m", f"benchmarks.{module}", f"--output={output}"]
    with subprocess.Popen([*command, *arguments, *own_arguments], cwd=ROOT) as process:
        try:
            process.wait(TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            process.terminate()
    if not output.exists():
        return f"failed, so its tables are unchanged; repeat it with make performance ONLY={name}"
    result = json.loads(output.read_text())
    tables = {key: f"{note}\n\n{table}".lstrip() for key, table in result["tables"].items()}
    if missing := replace_tables(page, tables):
        return f"the page has no markers for {', '.join(missing)}; see {output}"
    # The exit code is ignored, because a missed goal also sets it.
    if failures := result.get("failures"):
        return f"its table is incomplete: {'; '.join(failures)}"
    return "ok"


def replace_tables(page: Path, tables: Mapping[str, str]) -> list[str]:
    """Replace the text between each table's markers. Return the tables that have none."""
    text, missing = page.read_text(), []
    for name, table in tables.items():
        before, start, rest = text.partition(f"<!-- measured: {name} -->")
        _, end, after = rest.partition("<!-- end -->")
        if end:
            text = f"{before}{start}\n\n{table}\n\n{end}{after}"
        else:
            missing.append(name)
    page.write_text(text)
    return missing


def summarize(text: str) -> str:
    """Return the README's table, with the medians from the text of the performance page."""
    rows = [["Measurement", *SUMMARY_QUEUES], ["---"] * (len(SUMMARY_QUEUES) + 1)]
    for label, (table, column) in SUMMARY_FIGURES.items():
        medians = read_medians(text, table, column)
        rows.append([label, *(medians.get(queue, "") for queue in SUMMARY_QUEUES.values())])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def read_medians(text: str, table: str, column: str) -> dict[str, str]:
    """Return a column of a measured table by queue, without the ranges."""
    section = text.partition(f"<!-- measured: {table} -->")[2].partition("<!-- end -->")[0]
    header, *rows = [line.split(" | ") for line in re.findall(r"(?m)^\| (.*) \|$", section)]
    index = header.index(column)
    return {row[0]: row[index].partition(" (")[0] for row in rows}


def describe_machine() -> str:
    """Return a paragraph about the version, the hardware and the other software."""
    with running_server() as server:
        redis = server.describe()
    machine, processor, postgresql = report.describe_machine(), platform.processor(), ""
    with contextlib.suppress(OSError, IndexError):
        processor = re.findall(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())[0]
    if initdb := find_program("initdb"):
        version = subprocess.check_output([initdb, "--version"], text=True).split()[2]
        postgresql = f"PostgreSQL {version}, "
    text = (
        f"Measured with groupqueue {__version__}."
        f" The publishers, workers and servers shared {machine['cores']} cores"
        f" ({', '.join(filter(None, (processor, machine['system'])))}). They used Python"
        f" {machine['python']}, redis-py {machine['redis_py']}"
        f" {'with' if machine['hiredis'] else 'without'} hiredis, {postgresql}and"
        f" {redis['name']} {redis['version']} over {redis['reach']}."
    )
    return textwrap.fill(text, 100)


if __name__ == "__main__":
    sys.exit(main())

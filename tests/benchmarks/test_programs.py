"""Smoke tests for the benchmark commands."""

from __future__ import annotations

import json
import math
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks import fairness, performance
from benchmarks.peers.catalogue import OURS
from benchmarks.workloads import comparison, everyday
from benchmarks.workloads.contenders import DURABLE, NO_MESSAGE, TASK
from benchmarks.workloads.handler_log import Entry, count_overlaps
from groupqueue import __version__
from support.databases import find_program
from tests.platforms import requires_linux
from tests.promises.old_releases import old_code  # noqa: F401 - a fixture

ROOT = Path(__file__).parents[2]


def run_benchmark(program: str, output: Path, *options: str) -> dict[str, Any]:
    """Run a benchmark in a subprocess and return its report."""
    process = subprocess.run(
        [sys.executable, "-m", f"benchmarks.{program}", f"--output={output}", *options],
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    report: dict[str, Any] = json.loads(output.read_text())
    return report


def assert_page_has_markers(report: dict[str, Any], folder: Path) -> None:
    page = Path(shutil.copy(performance.PAGE, folder))
    assert performance.replace_tables(page, report["tables"]) == []


def test_fairness_benchmark_reports_every_scenario(
    capsys: pytest.CaptureFixture[str],
) -> None:
    fairness.main(["--json", "--fetches=40", "--workers=2", "--service-ms=0.1"])

    report = json.loads(capsys.readouterr().out)
    assert list(report["scenarios"]) == [scenario.name for scenario in fairness.scenarios()]
    assert sum(stats["claimed"] for stats in report["scenarios"]["flood"].values()) == 40


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.extended
def test_main_benchmark_reports_cost_per_message_and_comparisons(tmp_path: Path) -> None:
    report = run_benchmark(
        "run", tmp_path / "report.json", "--scale=0.01", "--groups=5,20", "--rounds=1"
    )

    assert report["figures"]["fetch_want_16"]["cost_per_message"].keys() == {
        "commands_sent",
        "commands_called_by_scripts",
        "server_microseconds",
    }
    assert report["figures"]["worker_2_processes_concurrency_16"]["median"] > 0
    assert "claim_cost_at_20_groups_to_5" in report["comparisons"]


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.extended
@requires_linux("measuring processes in /proc")
def test_scale_benchmark_reports_whether_its_targets_are_met(tmp_path: Path) -> None:
    report = run_benchmark("scale", tmp_path / "scale.json", "--scale=0.0005")

    assert len(report["goals"]) > 10
    assert report["goals"]["keys_left_by_messages"] == {"limit": 0, "found": 0, "met": True}
    assert_page_has_markers(report, tmp_path)


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.parametrize("old_commit", ["HEAD"])
@pytest.mark.usefixtures("old_code")
def test_everyday_benchmark_compares_the_checkout_with_a_ref(tmp_path: Path) -> None:
    options = ("HEAD", "--only=*exports", "--workers=*async, idle")
    report = run_benchmark("workloads.everyday", tmp_path / "everyday.json", *options)

    heading, _, row = report["tables"]["everyday"].splitlines()
    assert "HEAD / checkout" in heading
    assert re.search(r"retried exports \| \**[\d.]+ / [\d.]+", row)


@pytest.mark.parametrize(
    ("figures", "text"),
    [([2, 9, 4], "2.0 / 9.0 / 4.0"), ([2, 9, 4.1], "**2.0 / 9.0 / 4.1**"), ([math.inf], ">90")],
)
def test_everyday_cell_is_bold_if_the_checkout_is_much_slower(
    figures: list[float], text: str
) -> None:
    assert everyday.format_cell(figures) == text


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.extended
def test_workload_benchmark_reports_ratios_and_targets(tmp_path: Path) -> None:
    names = ("async", "async_waiting", "latency", "sentry", "opentelemetry", "skewed_batch")
    options = ("--scale=0.02", "--rounds=1", "--only", *names)
    report = run_benchmark("workloads", tmp_path / "workloads.json", *options)

    assert report["goals"].keys() == {
        "async_ratio",
        "async_waiting_ratio",
        "async_waiting_threads",
        "sentry_ratio",
    }
    for name in names:
        assert report["comparisons"][f"{name}_ratio"]["rounds"]
        assert report["figures"][f"{name}_threads"]["median"] > 1


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.extended
def test_library_comparison_benchmark_reports_groupqueue_throughput(tmp_path: Path) -> None:
    # The other queues are skipped because installing them requires network access.
    output = tmp_path / "peers.json"
    options = (f"--only={OURS}", f"--only={OURS}, *", "--rounds=1", "--scale=0.01")
    report = run_benchmark("peers", output, *options)

    handled = report["figures"]["flights"]["handled_1"]
    assert handled.keys() == {OURS, f"{OURS}, async", f"{OURS}, django.tasks"}
    assert all(figure["median"] > 0 for figure in handled.values())


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.skipif(not find_program("initdb"), reason="needs initdb")
@requires_linux("measuring processes in /proc")
def test_idle_benchmark_measures_a_worker(tmp_path: Path) -> None:
    report = run_benchmark("workloads.idle", tmp_path / "idle.json", "--rounds=1", "--scale=0.1")

    [figures] = report["rounds"]
    assert figures.keys() == {"queries", "redis_calls", "wakeups", "cpu_seconds"}
    assert_page_has_markers(report, tmp_path)


@pytest.mark.long
def test_fleet_benchmark_starts_without_django_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)

    subprocess.run([sys.executable, "-m", "benchmarks.fleet", "--help"], cwd=ROOT, check=True)


@pytest.mark.long
@pytest.mark.extended
def test_performance_page_is_updated_although_a_part_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(performance.report, "FOLDER", tmp_path)
    monkeypatch.setitem(performance.PARTS, "workloads", ("workloads", "--only=misspelt"))
    page = Path(shutil.copy(performance.PAGE, tmp_path))
    performance.replace_tables(page, dict.fromkeys(("machine", "workloads", "pages"), "outdated"))

    assert performance.main(["workloads", "pages", "--scale=0.001", f"--page={page}"]) == 1

    assert page.read_text().count("outdated") == 2  # The paragraph describes the other tables.
    assert (
        f"<!-- measured: pages -->\n\nMeasured with groupqueue {__version__}." in page.read_text()
    )
    assert "<!-- measured: workloads -->\n\noutdated" in page.read_text()
    assert "workloads: failed" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("failures", "outcome"), [([], "ok"), (["RQ crashed"], "its table is incomplete: RQ crashed")]
)
def test_part_fails_if_a_case_failed_but_not_if_a_goal_was_missed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failures: list[str], outcome: str
) -> None:
    def start_part(*_: object, **__: object) -> subprocess.Popen[bytes]:
        result = {"tables": {"peers": "new table"}, "failures": failures}
        (tmp_path / "peers.json").write_text(json.dumps(result))
        return popen(["false"])

    popen, page = subprocess.Popen, Path(shutil.copy(performance.PAGE, tmp_path))
    monkeypatch.setattr(performance.report, "FOLDER", tmp_path)
    monkeypatch.setattr(subprocess, "Popen", start_part)

    assert performance.run_part("peers", [], page) == outcome
    assert "new table" in page.read_text()


def test_overlapping_calls_are_counted_per_account() -> None:
    calls = [(1, 4, 5), (1, 2, 3), (2, 1, 9), (1, 1, 6), (1, 6, 7)]

    assert count_overlaps(Entry(*call, 0, 1, is_late=False) for call in calls) == 2


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="needs initdb")
@pytest.mark.extended
@requires_linux("measuring processes in /proc")
def test_database_benchmark_preserves_order(tmp_path: Path) -> None:
    report = run_benchmark(
        "workloads.comparison", tmp_path / "report.json", "--only=no queue", "--rounds=1"
    )

    assert report["rounds"].keys() == {"No queue", OURS}
    for [figures] in report["rounds"].values():
        assert figures["handled"] == 2 * comparison.ACCOUNTS * comparison.DEPTH
        assert figures["overlapping"] == figures["out_of_order"] == 0


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="needs initdb")
@pytest.mark.extended
@pytest.mark.parametrize(
    ("mode", "others"),
    [
        ((), {NO_MESSAGE}),
        (("--reconnect",), {NO_MESSAGE}),
        (("--compute",), {NO_MESSAGE}),
        (("--flat-out",), set()),
    ],
)
@requires_linux("measuring processes in /proc")
def test_end_to_end_benchmark_times_requests_and_handlers(
    tmp_path: Path, mode: tuple[str, ...], others: set[str]
) -> None:
    options = (*mode, f"--only={TASK}", "--scale=0.01", "--rounds=1")
    report = run_benchmark("workloads.end_to_end", tmp_path / "report.json", *options)

    assert report["rounds"].keys() == {TASK, *others}
    [figures] = report["rounds"][TASK]
    assert 0 < figures["start_ms"] <= figures["start_p95_ms"]
    assert figures["cpu_ms"] >= figures["worker_cpu_ms"]
    assert_page_has_markers(report, tmp_path)


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="needs initdb")
@pytest.mark.extended
def test_request_benchmark_counts_round_trips_flushes_and_wal(tmp_path: Path) -> None:
    options = ("--only=durable", "--scale=0.1", "--rounds=1")
    report = run_benchmark("workloads.requests", tmp_path / "report.json", *options)

    [figures] = report["rounds"][DURABLE]
    assert figures["database_round_trips"] >= 1
    assert figures["redis_round_trips"] > 0
    assert figures["flushes"] >= 1
    assert figures["wal_bytes"] > 1000
    assert_page_has_markers(report, tmp_path)


@pytest.mark.long
def test_capacity_benchmark_runs_without_valgrind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))

    report = run_benchmark("capacity", tmp_path / "report.json", "--scale=0.01", "--rounds=1")

    assert all(min(case["microseconds"]) > 0 for case in report["figures"])
    assert "Instructions" not in report["tables"]["capacity"]
    assert_page_has_markers(report, tmp_path)


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="needs initdb")
@pytest.mark.extended
def test_bulk_benchmark_measures_the_publisher(tmp_path: Path) -> None:
    options = ("--only", "`enqueue()*", "*a group each", "--scale=0.01", "--rounds=1")
    report = run_benchmark("workloads.bulk", tmp_path / "report.json", *options)

    rows = [figures for [figures] in report["rounds"].values()]
    assert [figures["tasks"] for figures in rows] == [20, 200]
    assert all(figures["cpu_us"] > 0 for figures in rows)
    assert_page_has_markers(report, tmp_path)


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="needs initdb")
@pytest.mark.extended
def test_task_capacity_benchmark_measures_the_server(tmp_path: Path) -> None:
    options = ("--scale=0.02", "--rounds=1")
    report = run_benchmark("workloads.task_capacity", tmp_path / "report.json", *options)

    [[alone, under_load]] = report["figures"]["cpu_seconds"]
    assert min(alone, under_load) > 0
    assert_page_has_markers(report, tmp_path)


@pytest.mark.long
@pytest.mark.extended
@pytest.mark.skipif(not find_program("initdb"), reason="requires PostgreSQL")
def test_coalescing_benchmark_counts_one_run(tmp_path: Path) -> None:
    output = tmp_path / "report.json"
    report = run_benchmark("workloads.coalescing", output, "--rounds=1", "--scale=0.1")

    assert report["runs"] == [1]
    assert_page_has_markers(report, tmp_path)


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="needs initdb")
@pytest.mark.extended
def test_flood_benchmark_measures_a_limited_task(tmp_path: Path) -> None:
    options = ("--scale=0.01", "--rounds=1")
    report = run_benchmark("workloads.flood", tmp_path / "report.json", *options)

    [figures] = report["rounds"]
    assert figures["rate_ratio"] > 0
    assert_page_has_markers(report, tmp_path)


@pytest.mark.long
@pytest.mark.skipif(not find_program("initdb"), reason="needs initdb")
@pytest.mark.extended
def test_neighbours_benchmark_measures_each_option(tmp_path: Path) -> None:
    options = ("--scale=0.01", "--rounds=1")
    report = run_benchmark("workloads.neighbours", tmp_path / "report.json", *options)

    for by_count in report["starts_ms"].values():
        assert list(by_count) == ["1", "8"]
        assert all(start_ms > 0 for [start_ms] in by_count.values())
    assert_page_has_markers(report, tmp_path)

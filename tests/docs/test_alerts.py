"""Evaluate the example alert rules with promtool."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
import yaml

from groupqueue.reports.problems import SEVERITIES
from tests.markdown import DOCS
from tests.monitoring.promtool import PROMTOOL

RULES = DOCS / "deploy" / "alerts.yaml"
UP, QUEUE_UP = 'up{job="groupqueue"}', 'groupqueue_up{queue="q"}'
ERROR, WARNING, NOTICE = (
    f'groupqueue_problems{{queue="q",id="any",level="{level}"}}' for level in SEVERITIES
)
# Each scenario has series with one sample a minute, and the alerts that fire at certain minutes.
SCENARIOS = {
    "healthy": ({UP: "1x20", QUEUE_UP: "1x20", NOTICE: "1x20"}, {20: []}),
    "brief warning": ({UP: "1x20", QUEUE_UP: "1x20", WARNING: "1 stale"}, {1: [], 3: []}),
    "warning": (
        {UP: "1x20", QUEUE_UP: "1x20", WARNING: "1x5 stale"},
        {0: [], 3: ["GroupQueueWarning"], 20: []},
    ),
    "scrape fails while an alert fires": (
        {UP: "1x4 0x14 1", QUEUE_UP: "0x4 stale _x14 1", ERROR: "1x4 stale"},
        {
            4: ["GroupQueueError"],
            6: ["GroupQueueError"],
            7: ["GroupQueueError", "GroupQueueScrapeFailing"],
            19: ["GroupQueueScrapeFailing"],
            20: [],
        },
    ),
    "one of two sites fails": ({UP: "0x20", QUEUE_UP: "1x20"}, {3: ["GroupQueueScrapeFailing"]}),
    "no target": ({}, {3: ["GroupQueueScrapeFailing"]}),
    "worker scrape fails": (
        {UP: "1x20", QUEUE_UP: "1x20", 'up{job="groupqueue-workers"}': "0x20"},
        {1: [], 3: ["WorkerScrapeFailing"]},
    ),
}


@pytest.mark.long
@pytest.mark.skipif(not PROMTOOL, reason="promtool is not installed; see scripts/promtool")
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_alerts_fire_and_resolve(scenario: str, tmp_path: Path) -> None:
    series, firing = SCENARIOS[scenario]
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {
                "expr": 'count by(alertname) (ALERTS{alertstate="firing"})',
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": f'{{alertname="{n}"}}', "value": 1} for n in names],
            }
            for minute, names in firing.items()
        ],
    }
    path = tmp_path / "test.yaml"
    path.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": [test]}))

    subprocess.run([PROMTOOL, "test", "rules", path], check=True)


@pytest.mark.long
@pytest.mark.skipif(not PROMTOOL, reason="promtool is not installed; see scripts/promtool")
def test_autoscaler_counts_each_queue_once_however_many_pods_report_it(tmp_path: Path) -> None:
    [trigger] = yaml.safe_load((DOCS / "deploy" / "keda.yaml").read_text())["spec"]["triggers"]
    series = [
        {"series": f'groupqueue_due_work{{queue="{queue}",pod="{pod}"}}', "values": due}
        for queue, due in {"default": "30", "mail": "5"}.items()
        for pod in range(3)
    ]
    query = {"expr": trigger["metadata"]["query"], "exp_samples": [{"labels": "{}", "value": 35}]}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    path = tmp_path / "test.yaml"
    path.write_text(yaml.safe_dump({"tests": [test]}))

    subprocess.run([PROMTOOL, "test", "rules", path], check=True)


def test_alerts_on_scraped_metrics_keep_firing_after_a_failed_scrape() -> None:
    [group] = yaml.safe_load(RULES.read_text())["groups"]

    others = [rule["alert"] for rule in group["rules"] if "keep_firing_for" not in rule]

    assert others == ["GroupQueueScrapeFailing", "WorkerScrapeFailing"]

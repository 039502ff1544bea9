"""Test all features together under random faults, and verify the resulting database writes."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import django
from django.core.management import call_command

from proof.soak.config import CONFIG_ENV_VAR, RunConfig
from support.clusters import HOST, running_cluster
from support.databases import PostgreSQL
from support.servers import available_kinds, start_server

SHARDS = 4
MESSAGES_PER_SECOND = 60
# A small backlog keeps the quick run with losses short.
QUICK_LOSS_MESSAGES_PER_SECOND = 15


def main() -> int:
    """Print the report as JSON. Return 0 if coverage is complete and there are no violations."""
    parser = argparse.ArgumentParser(prog="python -m proof.commits", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0, help="minimum duration of faults")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep logs and data of a passing run")
    parser.add_argument("--quick", action="store_true", help="use fewer defects and shorter pauses")
    parser.add_argument("--losses", action="store_true", help="make Redis lose data; omit CONFIRM")
    parser.add_argument("--durable", action="store_true", help="set DURABLE; implies --losses")
    parser.add_argument("--only", choices=("mix", "interruptions"), help="run one of the two parts")
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="groupqueue-commits-"))
    folder.chmod(0o711)  # The database may run as another user.
    has_passed = False
    try:
        report = _run_parts(folder, options)
        has_passed = report["ok"]
    finally:
        if has_passed and not options.keep:
            shutil.rmtree(folder)
        else:
            print(f"logs and data are in {folder}", file=sys.stderr)
    print(json.dumps(report, indent=2))
    return 0 if has_passed else 1


def _run_parts(folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Run the two parts side by side. Each needs its own settings, and so its own process."""
    if options.only == "interruptions":
        return prove_interruptions(folder, options.seconds, options.seed, is_quick=options.quick)
    prove_mix = partial(
        prove,
        folder,
        options.seconds,
        options.seed,
        is_quick=options.quick,
        has_losses=options.losses or options.durable,
        is_durable=options.durable,
    )
    if options.only or options.losses or options.durable:
        return prove_mix()
    command = [sys.executable, "-m", "proof.commits", *sys.argv[1:], "--only=interruptions"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            report = prove_mix()
            interruptions = json.loads(process.communicate()[0] or '{"ok": false}')
        finally:
            process.terminate()
    return report | {"interruptions": interruptions, "ok": report["ok"] and interruptions["ok"]}


def prove_interruptions(
    folder: Path, seconds: float, seed: int, *, is_quick: bool
) -> dict[str, Any]:
    """Start the servers for `proof.commits.interruptions`, and run its scenario."""
    with contextlib.ExitStack() as stack:
        database = PostgreSQL(folder / "postgresql", "--fsync=off")
        stack.callback(database.kill)
        server = start_server(available_kinds()[0], folder / "redis")
        stack.callback(server.kill)
        config = RunConfig(
            folder=str(folder),
            queue="default",
            seed=seed,
            url=server.url,
            settings="proof.commits.interruptions.settings",
            database=database.settings(),
        )
        _set_up_django(config)
        from proof.commits.interruptions import scenario  # noqa: PLC0415 - needs the configuration

        return scenario.run_scenario(database, seconds, is_quick=is_quick)


def prove(
    folder: Path,
    seconds: float,
    seed: int,
    *,
    is_quick: bool,
    has_losses: bool,
    is_durable: bool,
) -> dict[str, Any]:
    """Start the servers, set up Django, and run the scenario."""
    with contextlib.ExitStack() as stack:
        # The run kills processes but not the machine, so fsync is unnecessary.
        options = ["--fsync=off", "--synchronous_commit=on"]
        if is_durable:  # Leave asynchronous commits in the WAL buffers, where a crash loses them.
            options.append("--wal_writer_delay=10s")
        database = PostgreSQL(folder / "postgresql", *options)
        stack.callback(database.kill)
        cluster = stack.enter_context(
            running_cluster(
                "valkey" if has_losses else available_kinds()[0],
                folder / "cluster",
                replicas=1,
                node_timeout_ms=3000,
                # Failovers must be triggered by the random seed, not by machine load.
                extra_args=("--cluster-replica-no-failover", "yes"),
            )
        )
        config = RunConfig(
            folder=str(folder),
            queue="default",
            seed=seed,
            url="redis+cluster://" + ",".join(f"{HOST}:{node.port}" for node in cluster.nodes),
            rate=QUICK_LOSS_MESSAGES_PER_SECOND if is_quick and has_losses else MESSAGES_PER_SECOND,
            shards=SHARDS,
            settings="proof.commits.settings",
            database=database.settings(),
            has_losses=has_losses,
            is_durable=is_durable,
        )
        _set_up_django(config)
        call_command("migrate", run_syncdb=True, verbosity=0)
        from proof.commits.scenario import run_scenario  # noqa: PLC0415 - imports models

        return run_scenario(database, cluster, seconds, is_quick=is_quick)


def _set_up_django(config: RunConfig) -> None:
    config.write()
    os.environ |= {CONFIG_ENV_VAR: str(config.path), "DJANGO_SETTINGS_MODULE": config.settings}
    # Workers restart often, and compiling their imports each time would dominate the run.
    if os.environ.pop("PYTHONDONTWRITEBYTECODE", None):
        os.environ["PYTHONPYCACHEPREFIX"] = str(Path(config.folder) / "bytecode")
    django.setup()

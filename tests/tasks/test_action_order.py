"""What an operator has cancelled or deleted doesn't run, whichever action follows at once.

Each case holds a mailing, removes it, releases it, and counts the mails. CI tries each release with
one removal by a job, and each removal once. `make test-long` tries every combination.
"""

from __future__ import annotations

import datetime
import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from django.utils import timezone

from groupqueue import BulkJob, HaltFilter
from groupqueue.admin.pages import DASHBOARD
from groupqueue.testing import run_until_empty
from tests.management.conftest import run_cli
from tests.tasks.mailing import MAIL, PREPARE, Mailing, mailing  # noqa: F401

pytestmark = pytest.mark.django_db(transaction=True)


class Click(NamedTuple):
    """A button in the admin."""

    action: str
    page: str
    fields: tuple[tuple[str, str], ...] = ()

    def __str__(self) -> str:
        return " ".join(("admin", self.action, *map("=".join, self.fields)))


Action = str | Click  # A string is a command line.
SUBMIT = "Queue.submit"
WITH_RATE = f"cancel-topic {MAIL} --yes --per-second 1000"
# The first two of each list leave a job that no worker has started.
CANCELLATIONS: list[Action] = [
    SUBMIT,
    Click("cancel-topic", "topic", (("pause", ""),)),
    Click("cancel-topic", "topic"),
    WITH_RATE,
    f"cancel-topic {MAIL} --yes",
    "purge --all --yes",
]
DELETIONS: list[Action] = [
    "drop --all --yes --background",
    Click("drop", "dead"),
    "drop --all --yes",
]
RELEASES: dict[str, list[Action]] = {
    "no workers": ["stats"],
    "paused task": [f"resume-topic {MAIL}", Click("resume-topic", "topic")],
    "stopped queue": ["start", Click("start", DASHBOARD)],
    "paused group": ["resume list", Click("resume", "group")],
    "halted": [
        "resume list",
        "retry list",
        "resume --all --yes",
        "resume --all --yes --background",
        "edit list --set args.0=7 --yes",
        Click("retry", "group"),
        Click("resume-many", "errors"),
    ],
    "retrying": ["retry list", f"retry-topic {MAIL}", Click("retry-topic", "topic")],
    "delayed": ["reschedule {id} --delay 0s", Click("reschedule", "message", (("delay", "0"),))],
    "behind a halt": [
        "skip list {id} --yes",
        "cancel {id} --yes",
        f"cancel-topic {PREPARE} --yes",
        Click("skip", "group"),
        Click("cancel", "message"),
    ],
    "behind a lease": ["release list --yes", Click("release", "group")],
    "behind a paused task": [f"resume-topic {PREPARE}"],
    "behind a rate": ["rate none --group list", Click("rate", "group", (("rate", "none"),))],
    "dead": ["redrive --all", "redrive --all --background", Click("redrive", "dead")],
}
SHAPES: dict[str, dict[str, Any]] = {
    "group": {"group": "list"},
    "shards": {"shards": 3, "group": "list-{number}", "once": True},
    "concurrency": {"concurrency": 2},
    "coalesce": {"coalesce": True},
}
HOLDS_OF_ANY_SHAPE = ("no workers", "paused task", "stopped queue", "dead")


def needs_pause(hold: str, removal: Action, release: Action) -> bool:
    """Return whether the operator has ignored the warning that calls can start meanwhile."""
    if hold == "no workers":
        return removal in (*CANCELLATIONS[:2], WITH_RATE)
    name = release.action if isinstance(release, Click) else release
    return removal == WITH_RATE and (
        hold == "behind a paused task" or name.startswith(("cancel", "rate"))
    )


def get_cases() -> Iterator[Any]:
    rows = [(hold, release) for hold, releases in RELEASES.items() for release in releases]
    for index, (hold, release) in enumerate(rows):
        removals = DELETIONS if hold == "dead" else CANCELLATIONS
        shapes = list(SHAPES) if hold in HOLDS_OF_ANY_SHAPE else ["group"]
        workers = ["stopped"] if hold == "no workers" else ["stopped", "running"]
        for number, removal in enumerate(removals):
            if needs_pause(hold, removal, release):
                continue
            variants = list(itertools.product(shapes, workers))
            is_chosen = number == index % 2 or hold in ("no workers", "paused task")
            for variant in variants:
                is_in_ci = is_chosen and variant == variants[(index + number) % len(variants)]
                marks = [] if is_in_ci else [pytest.mark.long, pytest.mark.extended]
                case = (hold, removal, release, *variant)
                yield pytest.param(*case, marks=marks, id=", ".join(map(str, case)))


def hold_mailing(site: Mailing, hold: str, shape: str) -> str:
    """Enqueue three mails that can't start, and return the id of the first message."""
    options: dict[str, Any] = {
        "halted": {"max_attempts": 1},
        "retrying": {"backoff": (3600, 3600)},
        "dead": {"max_attempts": 1, "on_exhausted": "dead_letter"},
    }
    site.create(**SHAPES[shape], **options.get(hold, {}))
    results = [site.tasks.prepare.enqueue()] if hold.startswith("behind") else []
    tomorrow = timezone.now() + datetime.timedelta(days=1)
    results += site.enqueue(run_after=tomorrow) if hold == "delayed" else site.enqueue()
    commands = {
        "paused task": f"pause-topic {MAIL}",
        "stopped queue": "stop --yes",
        "paused group": "pause list",
        "behind a paused task": f"pause-topic {PREPARE}",
    }
    if hold in commands:
        site.command(commands[hold])
    elif hold in (*options, "behind a halt"):
        site.fail()
    elif hold == "behind a rate":
        site.command("rate 1/h --group list")
        run_until_empty()
    elif hold == "behind a lease":
        site.helper.claim()
    return str(results[0].id)


def open_form(site: Mailing, click: Click, message_id: str) -> Any:
    params = {"topic": {"topic": MAIL}, "group": {"group": "list"}, "message": {"id": message_id}}
    form = site.form(click.action, click.page, **params.get(click.page, {}))
    form.default_choice |= dict(click.fields)
    return form


@pytest.mark.parametrize(("hold", "removal", "release", "shape", "workers"), list(get_cases()))
def test_removed_work_is_not_released(
    mailing: Mailing,  # noqa: F811
    *,
    hold: str,
    removal: Action,
    release: Action,
    shape: str,
    workers: str,
) -> None:
    site = mailing
    run_tasks = run_until_empty if workers == "running" else lambda: None
    message_id = hold_mailing(site, hold, shape)
    run_tasks()
    release_form = isinstance(release, Click) and open_form(site, release, message_id)

    if isinstance(removal, Click):
        site.submit(open_form(site, removal, message_id))
    elif removal == SUBMIT:
        site.queue.submit(BulkJob(kind="cancel", filter=HaltFilter(topic=MAIL)))
    else:
        site.command(removal)
    run_tasks()
    if isinstance(release, Click):
        if "Bulk actions" in site.submit(release_form):  # The operator is told to wait.
            site.work()
            site.submit(open_form(site, release, message_id) if "behind" in hold else release_form)
    else:
        result = run_cli(*release.format(id=message_id).split())
        assert result.code in (0, 1), result  # Nothing may be left to release.
    site.work()

    if removal == Click("cancel-topic", "topic") and hold != "paused task":
        site.submit(site.form("resume-topic", "topic", topic=MAIL))
    site.tasks.mail.enqueue(100)  # This one shows that the mailing is no longer held.
    run_until_empty()
    assert site.sent == [100]
    assert site.queue.scheduled().total == 0
    assert not site.queue.check_integrity().faults


# The opposite order: a job releases the mailing, and the next action removes or holds it ---------

RELEASING_JOBS: list[tuple[str, Action]] = [
    ("dead", "redrive --all --background"),
    ("dead", Click("redrive", "dead")),
    ("halted", "resume --all --yes --background"),
    ("halted", Click("resume-many", "errors")),
    ("retrying", f"retry-topic {MAIL}"),
    ("retrying", Click("retry-topic", "topic")),
]
# Each hold, and the command that ends it.
HOLDS: dict[Action, str] = {
    "stop --yes": "start",
    Click("stop", DASHBOARD): "start",
    "pause list": "resume list",
    f"pause-topic {MAIL}": f"resume-topic {MAIL}",
    Click("pause-topic", "topic"): f"resume-topic {MAIL}",
}
# Each removal, and the mails that it leaves. test_undoing_redrives.py has `drop`.
REMOVALS: dict[Action, list[int]] = {
    f"cancel-topic {MAIL} --yes": [],
    Click("cancel-topic", "topic"): [],
    "purge list --yes": [],
    "purge --all --yes": [],
    "cancel {id} --yes": [1, 2],
    "stop-job {job}": [],
    Click("stop-job", "jobs"): [],
}


def get_opposite_cases() -> Iterator[Any]:
    for index, (hold, job) in enumerate(RELEASING_JOBS):
        for number, action in enumerate([*HOLDS, *REMOVALS]):
            marks = [pytest.mark.long, pytest.mark.extended] if (index + number) % 2 else []
            yield pytest.param(hold, job, action, marks=marks, id=f"{job}, {action}")


@pytest.mark.parametrize(("hold", "job", "action"), list(get_opposite_cases()))
def test_released_work_can_still_be_removed_or_held(
    mailing: Mailing,  # noqa: F811
    hold: str,
    job: Action,
    action: Action,
) -> None:
    def perform(step: Action, **values: str) -> None:
        if isinstance(step, Click):
            site.submit(open_form(site, step, message_id))
        else:
            site.command(step.format(id=message_id, **values))

    site = mailing
    message_id = hold_mailing(site, hold, "group")

    perform(job)
    if (hold, action) == ("halted", "pause list"):  # The operator must pause the task instead.
        assert run_cli("pause", "list").code == 1
        action = f"pause-topic {MAIL}"
    perform(action, job=site.queue.jobs()[0].id)
    site.work()

    if action in HOLDS:
        assert site.sent == []
        site.command(HOLDS[action])
    else:
        site.queue.resume_topic(MAIL)
    run_until_empty()
    assert site.sent == REMOVALS.get(action, [0, 1, 2])
    assert not site.queue.check_integrity().faults

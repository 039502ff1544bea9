"""`doctor`, the admin and the gauge warn when, and only when, a person must act.

Each state is set up with backdated timestamps. If it needs action, its function yields, and then
removes the cause.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from inspect import getsource
from pathlib import Path
from types import SimpleNamespace

import pytest
import redis
from django.test import Client

import groupqueue
from groupqueue import handler, publish
from groupqueue.core import calls
from groupqueue.core.calls import Settlement
from groupqueue.core.inspection.worker_status import TIMED_FIELD
from groupqueue.core.messages import Lease, from_epoch_ms
from groupqueue.core.problem_ids import PROBLEM_IDS
from groupqueue.core.text_formatting import format_error
from groupqueue.outbox import backlog
from groupqueue.outbox.models import OutgoingMessage
from groupqueue.periodic import run_now, upcoming
from groupqueue.reports.autoscaling import count_due_work
from groupqueue.reports.problems import Problem, find_problems, reading
from groupqueue.reports.problems.rules import failures, workers
from groupqueue.transport.diagnostics import preflight
from groupqueue.worker import timeouts
from support.servers import free_port
from tests.management.conftest import run_cli
from tests.markdown import DOCS, section
from tests.reports.problem_site import (
    HOUR,
    MINUTE,
    Site,
    check,
    get_hint,
    make_overdue,
    run_advice,
    scrape,
)

Steps = Iterator[None] | None


STATES: dict[str, tuple[Callable[[Site], Steps], str, str]] = {}


def state(warning: str = "", text: str = "") -> Callable[[Callable[[Site], Steps]], None]:
    """Add a state to the table, with the id and text of its only warning or error, if any."""
    return lambda function: STATES.update({function.__name__: (function, warning, text)})


# Nobody needs to act --------------------------------------------------------------------------


@state()
def task_within_its_own_timeout(site: Site) -> None:
    site.fill("export", 250, age=HOUR, until=0)
    site.run("export", seconds=HOUR)
    site.beat(("note", "export", HOUR), **{TIMED_FIELD: "note"})


@state()
def long_task_behind_another(site: Site) -> None:
    site.fill("export", 3, age=2 * HOUR)
    site.run("export", seconds=HOUR)
    site.beat(("note", "export", HOUR), **{TIMED_FIELD: "note"})


@state()
def long_task_that_started_after_another(site: Site) -> None:
    site.fill("export", 3, age=2 * HOUR)
    site.run("export", seconds=4.5 * MINUTE)
    site.beat(("note", "export", 4.5 * MINUTE), **{TIMED_FIELD: "note"})


@state()
def call_within_the_queue_timeout(site: Site) -> None:
    site.configure(HANDLER_TIMEOUT="1h")
    site.fill("export", 9, age=HOUR / 2)
    site.run("export", seconds=HOUR / 2)
    site.beat(("note", "export", HOUR / 2))


@state()
def long_task_interrupted_by_one_deploy(site: Site) -> None:
    interrupt(site, 1)


@state()
def mailing_at_a_slow_rate_limit(site: Site) -> None:
    site.configure(RATE="1/h")
    for number in range(3):
        site.fill(f"mail-{number}", age=HOUR)
    site.client.set(site.key("tat:"), f"{site.ms_ago(-HOUR)}000 {site.ms_ago(-HOUR)}000", ex=HOUR)


@state()
def mailing_at_a_fast_rate_limit(site: Site) -> None:
    site.configure(RATE="100/s")
    site.fill("mail", age=HOUR)
    site.count(acked=5700)


@state()
def mailing_in_a_few_large_groups(site: Site) -> None:
    site.configure(RATE="100/s")
    site.fill("mail", 50, age=HOUR)
    site.report(seconds=10, handled=5700)
    site.count(acked=5700)


@state()
def mailing_with_a_short_limit_for_lateness(site: Site) -> None:
    site.configure(RATE="100/s", MAX_LATENESS="1m")
    site.fill("mail", age=90)
    site.count(acked=5700)
    site.client.hset(site.key(f"stats:{int(site.now // 60) - 1}"), "published", 50_000)


@state()
def slow_schedule_that_skips_ticks(site: Site) -> None:
    site.schedule(every="1m", overlap="skip")
    site.queue.purge("report")
    site.fill("report", age=9 * MINUTE)
    site.run("report", seconds=9 * MINUTE)
    site.beat(("report", "report", 9 * MINUTE))


@state()
def import_that_makes_progress(site: Site) -> None:
    site.fill("import", 900, age=HOUR, tier=0)
    site.report(handled=50)
    site.count(acked=50)


@state()
def snoozing_until_the_shop_opens(site: Site) -> None:
    site.fill("shop", 250, age=9 * HOUR, until=0)
    lease = site.claim()
    site.transport.settle(Settlement.snooze(lease, 10 * MINUTE))
    site.client.zadd(site.key("snoozed"), {lease.id + "shop": site.ms_ago(9 * HOUR)})


@state()
def group_rate_limit(site: Site) -> None:
    site.fill("partner", 250, age=HOUR)
    site.queue.set_rate("1/m", group="partner")
    site.claim()
    site.report(handled=5)


@state()
def delayed_head(site: Site) -> None:
    publish("note", 1, group="held", delay=HOUR, hold=True, on_commit=False)
    site.publish("held", *range(250))
    site.backdate("held", HOUR, 0)


@state()
def one_webhook_within_retry_for(site: Site) -> None:
    handler("note", retry_for="3d")(lambda delivery: None)
    site.fail("customer", 250, age=24 * HOUR)
    site.report(failed=30)


@state()
def two_webhooks_on_a_quiet_night(site: Site) -> None:
    handler("note", on_error={OSError: {"retry_for": "3d"}})(lambda delivery: None)
    site.fail("customer-1", 9, age=24 * HOUR)
    site.fail("customer-2", 9, age=9 * HOUR)
    site.succeed(age=3 * HOUR)


@state()
def long_retry_after_one_failure(site: Site) -> None:
    site.fail("export", 9, age=HOUR)
    site.client.hset(site.key("details"), "export", f"{site.ms_ago(HOUR)} note\n")
    site.client.zadd(site.key("ready:2"), {"export": 1})
    site.claim()


@state()
def snoozing_after_a_failure(site: Site) -> None:
    site.fail("shop", 9, age=HOUR)
    site.client.zadd(site.key("ready:2"), {"shop": 1})
    site.transport.settle(Settlement.snooze(site.claim(), 10 * MINUTE))


@state()
def failing_group_that_was_just_paused(site: Site) -> None:
    site.fail("ledger", 9, age=HOUR)
    site.queue.pause("ledger")


@state()
def deploy_that_adds_a_schedule(site: Site) -> None:
    site.schedule(is_loaded=False)
    assert "notice: no worker has loaded" in run_cli("doctor").stdout


@state()
def durable_queue_that_has_been_restored(site: Site) -> None:
    site.configure(OUTBOX=True, DURABLE=True)
    publish("note", 1, group="order")
    run_cli("relay")
    site.client.flushdb()
    site.queue.perform(calls.worker.unregister(site.queue.prefix, "w", evidence="5 0 99 5"))
    assert "error: Redis lost data" in run_cli("doctor").stdout
    run_advice("restore-pending")
    assert "notice: Redis lost data" in run_cli("doctor").stdout


@state()
def brief_outage_of_a_service(site: Site) -> None:
    for number in range(6):
        site.fail(f"customer-{number}", age=MINUTE)
    site.report(failed=30)


@state()
def group_that_is_catching_up(site: Site) -> None:
    site.fill("ledger", 830, age=HOUR, until=0)
    site.client.zadd(site.key("deep"), {"ledger": 1000})
    site.claim()
    site.report(handled=300)


@state()
def batch_handler_that_is_catching_up(site: Site) -> None:
    handler("note", batch=100)(lambda deliveries: None)
    site.fill("ledger", 150, age=20 * MINUTE, until=0)
    site.claim()
    site.report(seconds=20, handled=300)


@state()
def new_topic_during_a_deploy(site: Site) -> None:
    site.fill("new", age=1)
    site.transport.settle(Settlement.unhandled(site.claim(), 60, "note"))


@state()
def message_skipped_by_an_operator(site: Site) -> None:
    site.halt("order")
    site.queue.skip("order", site.queue.peek("order").messages[0].id)


@state()
def scaled_to_zero_with_a_delayed_task(site: Site) -> None:
    site.configure(OUTBOX=True, DURABLE=True)
    publish("note", 1, group="later", delay=HOUR)
    site.schedule()
    site.client.delete(site.key("workers"))


@state()
def snapshots_without_an_append_only_file(site: Site) -> None:
    site.configure(OUTBOX=True, DURABLE=True)
    read_info = preflight.read_info
    site.patch.setattr(redis.Redis, "config_get", lambda *_: {"save": "3600 1"})
    site.patch.setattr(
        preflight, "read_info", lambda *args: ({**read_info(*args)[0], "aof_enabled": 0}, "")
    )
    assert "notice: the server takes snapshots" in run_cli("doctor").stdout


@state()
def higher_limit_for_lateness(site: Site) -> None:
    site.configure(MAX_LATENESS="2h")
    site.fill("order", age=HOUR)


@state()
def silenced_problem(site: Site) -> None:
    site.configure(SILENCED_PROBLEMS=["halted", "unknown-key"])
    site.halt("order")
    site.client.set(site.key("strange"), 1)


# A person must act ----------------------------------------------------------------------------


@state("group-behind", r"'ledger' .* 830 \(oldest: 20 min")
def large_group_that_keeps_growing(site: Site) -> Steps:
    site.fill("ledger", 830, age=20 * MINUTE, until=0)
    site.claim()
    yield
    site.report(handled=300)
    site.client.zadd(site.key("deep"), {"ledger": 1000})


@state("group-behind", "'import'")
def large_import_at_the_default_priority(site: Site) -> Steps:
    site.fill("import", 100, age=20 * MINUTE)
    site.claim()
    site.report(seconds=10, handled=30)
    yield
    run_advice("group-behind")


@state("group-behind", r"'ledger' .* 30 \(oldest: 20 min")
def small_group_with_a_slow_handler(site: Site) -> Steps:
    site.fill("ledger", 30, age=20 * MINUTE, until=0)
    site.claim()
    site.report(seconds=100, handled=3)
    site.beat(("note", "ledger", 1), **{TIMED_FIELD: "note"})
    yield
    for _ in range(9):
        site.report(seconds=1, handled=1)


@state("group-behind", r"'ledger' .* 30 \(oldest: 20 min")
def small_group_that_shares_too_few_workers(site: Site) -> Steps:
    site.fill("ledger", 30, age=20 * MINUTE, until=0)
    site.client.zadd(site.key("ready:2"), {"ledger": site.ms_ago(2 * MINUTE)})
    site.report(seconds=1, handled=300)
    yield
    site.client.zadd(site.key("ready:2"), {"ledger": site.ms_ago(1)})


@state("group-behind", "'wide'")
def concurrent_group_with_a_slow_handler(site: Site) -> Steps:
    for number in range(50):
        publish("note", number, group="wide", width=2, on_commit=False)
    site.backdate("wide", 20 * MINUTE, 0)
    site.claim(), site.claim()
    site.report(seconds=100, handled=6)
    yield
    publish("note", 1, group="wide", width=20, on_commit=False)
    site.report(seconds=100, handled=60)


@state("schedule-behind", r"'report' is 1 h 28 min behind; messages waiting: 88")
def schedule_slower_than_its_period(site: Site) -> Steps:
    site.schedule(every="1m")
    site.queue.purge("report")
    site.fill("report", 88, age=88 * MINUTE, until=0)
    site.claim()
    yield
    site.queue.purge("report")


@state("timed-out", r"'sync' .*oldest: 11 min")
def call_that_timed_out(site: Site) -> Steps:
    site.fill("sync", 2, age=11 * MINUTE)
    site.transport.settle(Settlement.crash(site.claim(), 0, "HandlerTimeout: 'note' timed out"))
    lease = site.claim()
    yield
    site.transport.ack(lease)


@state("timed-out", "similar groups: 4")
def several_timeouts_of_one_topic(site: Site) -> Steps:
    groups = [f"sync-{number}" for number in range(5)]
    for group in groups:
        site.fill(group, 2, age=11 * MINUTE)
        crash = Settlement.crash(site.claim(), HOUR, "HandlerTimeout: 'note' timed out")
        site.transport.settle(crash.with_details("note"))
    yield
    for group in groups:
        site.queue.purge(group)


@state("timed-out", "'sync'")
def timeout_whose_error_the_admin_hides(site: Site) -> Steps:
    site.configure(SHOW_ERRORS=lambda text: "hidden", SHOW_PAYLOADS=False)
    site.fill("sync", age=11 * MINUTE)
    site.transport.settle(Settlement.crash(site.claim(), HOUR, "HandlerTimeout: 'note' timed out"))
    yield
    site.queue.purge("sync")


@state("timed-out", "'sync'")
def timeout_that_is_then_raised(site: Site) -> Steps:
    handler("note")(lambda delivery: None)
    site.fill("sync", 2, age=11 * MINUTE)
    call = SimpleNamespace(label="note", key=b"sync", started_at=1.1, deadline=601.1)
    error = format_error(timeouts.describe([call], []))
    site.transport.settle(Settlement.crash(site.claim(), 0, error))
    site.claim()
    yield
    site.configure(HANDLER_TIMEOUT="1h")


def interrupt(site: Site, times: int) -> Lease:
    """Kill a worker that has been asked to stop, and claim its message again."""
    site.fill("export", age=HOUR)
    fetch = calls.worker.fetch(
        site.queue.prefix, "w", [], 1, visibility_ms=HOUR * 1000, with_places=True
    )
    lease = site.queue.perform(fetch).leases[0]
    for _ in range(times):
        site.queue.perform(
            calls.worker.blame(
                site.queue.prefix, lease.key, lease.token, lease.id, "", ending="stopping"
            )
        )
        site.client.delete(site.key("lock:export"))
        site.client.zadd(site.key("ready:2"), {"export": 1})
        lease = site.queue.perform(fetch).leases[0]
    assert site.queue.explain("export").group.interruptions == times
    return lease


@state("interrupted", r"'export' .*oldest: 1 h")
def message_that_is_repeatedly_interrupted(site: Site) -> Steps:
    lease = interrupt(site, 2)
    yield
    site.transport.ack(lease)


@state("interrupted", r"'suspect' .*oldest: 6 min")
def long_wait_in_quarantine(site: Site) -> Steps:
    site.fill("suspect", age=6 * MINUTE)
    site.transport.settle(Settlement.release(site.claim(), HOUR)._replace(note="quarantine"))
    yield
    site.backdate("suspect", 2 * MINUTE, 0)


@state("long-running", r"'note' .* 20 min .*'sync'")
def call_without_a_timeout(site: Site) -> Steps:
    site.configure(HANDLER_TIMEOUT=None)
    site.beat(("note", "sync", 20 * MINUTE))
    yield
    site.beat()


@state("topic-failing", r"'note' .*retrying: 213 \(for up to 6 min")
def every_call_of_a_topic_fails(site: Site) -> Steps:
    for number in range(213):
        site.fail(f"customer-{number}", age=6 * MINUTE)
    site.report(failed=400)
    yield
    site.recover()


@state("topic-failing", r"'note' .*retrying: 1 \(for up to 6 min")
def schedule_that_skips_ticks_while_it_fails(site: Site) -> Steps:
    handler("note", every="365d", overlap="skip", retry_for="1d")(lambda delivery: None)
    site.tick()
    site.fail("note", age=6 * MINUTE)
    site.report(failed=9)
    yield
    site.report(handled=1)


@state("keeps-failing", r"'customer-.' .* 1 h.*: 5")
def some_webhooks_fail_and_others_succeed(site: Site) -> Steps:
    for number in range(6):
        site.fail(f"customer-{number}", age=HOUR)
    site.report(failed=30, handled=1)
    yield
    handler("note", retry_for="3d")(lambda delivery: None)


@state("topic-failing", "failed attempts: 2$")
def failed_messages_that_have_left_no_trace(site: Site) -> Steps:
    site.fail("order", age=0)
    site.queue.purge("order")
    earlier = site.key(f"work:{site.ms_ago(7 * MINUTE) // 60_000}")
    site.client.hset(earlier, "note", "failed=1")
    site.client.expire(earlier, HOUR)
    site.report(failed=1)
    yield
    site.report(handled=1)


@state("group-behind", "'partner'")
def more_is_published_than_a_group_rate_allows(site: Site) -> Steps:
    site.fill("partner", 250, age=HOUR, until=0)
    site.queue.set_rate("1/m", group="partner")
    site.transport.ack(site.claim())
    assert site.transport.claim("w", HOUR) is None
    yield
    site.backdate("partner", HOUR, HOUR)


@state("group-behind", "'import'")
def low_priority_group_that_keeps_growing(site: Site) -> Steps:
    site.fill("import", 100, age=HOUR, until=0, tier=0)
    site.claim()
    site.report(seconds=100, handled=3)
    yield
    site.backdate("import", HOUR, HOUR)


@state("group-behind", "'ledger'")
def group_that_brief_retries_slow_down(site: Site) -> Steps:
    site.fail("ledger", 150, age=HOUR)
    site.client.hset(site.key("failures"), "ledger", f"5 {site.ms_ago(40)}")
    site.report(failed=20, handled=300)
    yield
    handler("note", retry_for="3d")(lambda delivery: None)


@state("schedule-halted", "'report'")
def halted_schedule(site: Site) -> Steps:
    site.configure(SILENCED_PROBLEMS=["halted"])
    site.schedule()
    run_now(site.queue, "report")
    site.transport.settle(Settlement.halt(site.claim(), "max_attempts", "boom"))
    yield
    site.queue.resume("report")


@state("rates-differ")
def rate_override_that_one_shard_has_lost(site: Site) -> Steps:
    site.client.flushdb()
    site.configure(SHARDS=2)
    site.queue.set_rate("1/s")
    site.client.delete(site.key("rates"), site.key("paused"))
    yield
    run_advice("rates-differ")


@state("group-blocked", r"'ledger' .* 22 min.*behind it: 440")
def head_that_is_refused_while_others_succeed(site: Site) -> Steps:
    site.fail("ledger", 441, age=22 * MINUTE)
    site.report(failed=2, handled=50)
    yield
    handler("note", retry_for="1h")(lambda delivery: None)


@state("topic-failing", r"22 min.*behind them: 440")
def head_that_is_refused_beyond_its_retry_for(site: Site) -> Steps:
    site.configure(RETRY_FOR="10m")
    site.fail("ledger", 441, age=22 * MINUTE)
    yield
    site.configure(RETRY_FOR="1h")


@state("topic-failing", "retrying: 4 ")
def all_four_charges_of_a_small_site_fail(site: Site) -> Steps:
    handler("note", retry_for="1d")(lambda delivery: None)
    site.succeed(age=HOUR)
    for number in range(4):
        site.fail(f"order-{number}", age=6 * MINUTE)
    site.report(failed=12)
    yield
    site.report(handled=1)


@state("topic-failing", "retrying: 30 ")
def backoff_longer_than_the_statistics(site: Site) -> Steps:
    for number in range(30):
        site.fail(f"order-{number}", age=40 * MINUTE)
    yield
    site.recover()


@state("schedule-overdue", r"'report' is overdue by (59 min|1 h)")
def schedule_that_no_worker_runs(site: Site) -> Steps:
    site.schedule(every="1m")
    site.client.hset(site.key("schedule:report"), "tick", site.ms_ago(HOUR + 30))
    site.client.delete(site.key("workers"))
    assert upcoming(site.queue)[0].state == "overdue"
    yield
    site.beat()
    site.tick()


@state("schedule-overdue", "no worker has loaded schedule 'report'")
def unloaded_schedule_that_missed_a_tick(site: Site) -> Steps:
    site.schedule(is_loaded=False)
    run_cli("doctor")
    [key] = site.client.keys(site.key("schedule:*"))
    site.client.hset(key, "unloaded", site.ms_ago(366 * 24 * HOUR))
    yield
    site.tick()


@state("import-failed", "shop.tasks")
def broken_tasks_module(site: Site) -> Steps:
    site.patch.setattr(workers, "get_unimported_modules", lambda: ["shop.tasks"])
    yield
    site.settings.SILENCED_SYSTEM_CHECKS = ["groupqueue.W014"]


@state("no-worker", r"'reminder' \(note\) .* 10 min")
def overdue_task_without_a_worker(site: Site) -> Steps:
    make_overdue(site)
    site.client.delete(site.key("workers"))
    yield
    site.claim()


@state("long-wait", r"'reminder' .* 10 min")
def overdue_task_with_busy_workers(site: Site) -> Steps:
    make_overdue(site)
    yield
    site.claim()


@state("schedule-failed", "'report'")
def last_run_of_a_schedule_failed(site: Site) -> Steps:
    site.patch.setattr(failures, "DEAD_LETTER_SECONDS", 0)
    site.schedule()
    run_now(site.queue, "report")
    site.transport.settle(Settlement.dead(site.claim(), "max_attempts", "boom"))
    yield
    run_now(site.queue, "report")
    site.transport.ack(site.claim())


@state("dead-letters", "'order'")
def recent_dead_letter(site: Site) -> Steps:
    site.dead_letter("order")
    yield
    site.patch.setattr(failures, "DEAD_LETTER_SECONDS", 0)


@state("long-wait", r"'order' .* 6 min")
def too_few_workers(site: Site) -> Steps:
    site.fill("import", age=HOUR, tier=0)
    site.fill("order", age=6 * MINUTE)
    site.count(acked=50)
    yield
    site.queue.purge("order")


@state("long-wait", "'mail'")
def too_few_workers_for_the_rate_limit(site: Site) -> Steps:
    site.configure(RATE="100/s")
    site.fill("mail", age=HOUR)
    site.count(acked=600)
    yield
    site.claim()


@state("long-wait", "'mail'")
def rate_limit_that_an_operator_has_lifted(site: Site) -> Steps:
    site.configure(RATE="100/s")
    site.fill("mail", age=HOUR)
    site.count(acked=5700)
    site.queue.set_rate("none")
    yield
    site.queue.set_rate(None)


@state("long-wait", "'mail'")
def more_is_published_than_the_rate_limit_allows(site: Site) -> Steps:
    site.configure(RATE="1/s")
    site.fill("mail", age=HOUR)
    site.count(acked=60, published=90)
    yield
    site.count(published=0)


@state("long-wait", "'import'")
def import_that_no_worker_accepts(site: Site) -> Steps:
    site.fill("import", age=HOUR, tier=0)
    site.count(acked=50)
    site.beat(min_priority=2)
    yield
    site.beat(min_priority=0)


@state("long-wait", "'import'")
def import_that_strict_priorities_starve(site: Site) -> Steps:
    site.configure(PRIORITY_SHARE=1)
    site.fill("import", age=HOUR, tier=0)
    site.fill("order", age=1)
    site.count(acked=50)
    yield
    site.configure(PRIORITY_SHARE=0.8)


@state("long-wait", "'import-1'")
def imports_of_which_none_is_running(site: Site) -> Steps:
    site.fill("import-1", age=2 * HOUR, tier=0)
    site.fill("import-2", age=HOUR, tier=0)
    yield
    site.claim()


@state("no-worker", r"'order' \(note\) .* 2 min")
def no_worker(site: Site) -> Steps:
    site.fill("order", age=2 * MINUTE)
    site.client.delete(site.key("workers"))
    yield
    site.beat()


@state("halted")
def halted_group(site: Site) -> Steps:
    site.halt("order")
    yield
    run_advice("halted")


@state("group-paused", "'order'")
def forgotten_pause(site: Site) -> Steps:
    site.fill("order", age=HOUR)
    site.queue.pause("order")
    site.client.hset(site.key("paused"), "order", f"paused {site.ms_ago(HOUR)} ")
    yield
    run_advice("group-paused")


@state("stopped")
def stopped_queue(site: Site) -> Steps:
    site.fill("order", age=HOUR)
    site.queue.stop()
    yield
    run_advice("stopped")
    site.claim()


@state("unhandled", "'note'")
def topic_without_a_handler(site: Site) -> Steps:
    site.fill("new", age=HOUR)
    site.transport.settle(Settlement.unhandled(site.claim(), 60, "note"))
    site.client.hset(site.key("unhandled"), "new", f"{site.ms_ago(HOUR)} note")
    yield
    site.queue.purge("new")


@state("outbox-waits")
def unsent_outbox_row(site: Site) -> Steps:
    site.configure(OUTBOX=True, MAX_GROUP_DEPTH=1)
    for number in range(2):
        publish("note", number, group="full")
    OutgoingMessage.objects.update(published_ms=site.ms_ago(HOUR))
    yield
    site.transport.ack(site.claim())
    run_advice("outbox-waits")


@state("memory", "^90% of maxmemory")
def nearly_full_server(site: Site) -> Steps:
    read_info = preflight.read_info
    fields = {"used_memory": 1480, "mem_not_counted_for_evict": 580, "maxmemory": 1000}
    site.patch.setattr(preflight, "read_info", lambda *args: (read_info(*args)[0] | fields, ""))
    yield
    fields["mem_not_counted_for_evict"] = 1380  # The buffers of a slow replica.


@state("unavailable")
def redis_is_down(site: Site) -> Steps:
    url = site.settings.GROUPQUEUE["default"]["CONNECTION"]
    site.configure(CONNECTION=f"redis://127.0.0.1:{free_port()}/0")
    yield
    site.configure(CONNECTION=url)


@state("outbox", "connection refused")
def database_is_down(site: Site) -> Steps:
    def refuse(*_: object) -> None:
        raise backlog.Error("connection refused")

    site.configure(OUTBOX=True)
    with site.patch.context() as patch:  # The admin's login still needs the database.
        patch.setattr(backlog, "query_timeout", refuse)
        yield


# Tests ----------------------------------------------------------------------------------------


# Tasks with `concurrency` ---------------------------------------------------------------------

LIMITED = "groupqueue:concurrency:export"


def fill_limited(site: Site, *, width: int, until: float = HOUR) -> None:
    publish("django.tasks", {"task": "note"}, group=LIMITED, width=width, on_commit=False)
    site.fill(LIMITED, 250, age=HOUR, until=until)


def run_limited(site: Site, count: int, *, seconds: float) -> list[Lease]:
    """Start calls as if that had happened some time ago, and no thread had been free since."""
    leases = [site.claim() for _ in range(count)]
    for lease in leases:
        lock = site.key("lock:").encode() + lease.key
        site.client.set(lock, site.ms_ago(seconds) * 1000, keepttl=True)
    site.client.zadd(site.key("ready:2"), {LIMITED: site.ms_ago(seconds)})
    return [lease._replace(token=site.ms_ago(seconds) * 1000) for lease in leases]


@state()
def limited_backlog_that_drains(site: Site) -> None:
    fill_limited(site, width=2)
    run_limited(site, 2, seconds=5)
    site.report(seconds=10, handled=60)


@state()
def limited_backlog_that_was_just_paused(site: Site) -> None:
    site.configure(HANDLER_TIMEOUT="1h")
    fill_limited(site, width=2)
    run_limited(site, 2, seconds=11 * MINUTE)
    site.queue.pause(LIMITED)


@state()
def new_limited_backlog_behind_long_calls(site: Site) -> None:
    site.configure(HANDLER_TIMEOUT="1h")
    fill_limited(site, width=2)
    run_limited(site, 2, seconds=11 * MINUTE)
    site.backdate(LIMITED, 2 * MINUTE, 0)


@state()
def limited_backlog_that_a_schedule_shares(site: Site) -> None:
    site.schedule(every="1m")
    site.queue.purge("report")
    [status] = upcoming(site.queue)
    oldest_at = from_epoch_ms(site.ms_ago(HOUR))
    shared = replace(status, state="active", group=LIMITED, backlog=250, oldest_at=oldest_at)
    site.patch.setattr(reading, "upcoming", lambda _queue: [shared])


@state()
def limited_backlog_between_two_calls(site: Site) -> None:
    fill_limited(site, width=2)
    run_limited(site, 1, seconds=1)
    site.report(seconds=10, handled=60)


@state("group-behind", "'export'")
def limited_backlog_without_enough_workers(site: Site) -> Steps:
    fill_limited(site, width=20)
    run_limited(site, 2, seconds=1)
    site.report(seconds=10, handled=60)
    yield
    run_limited(site, 15, seconds=1)


@state("group-behind", "'export'")
def limited_backlog_that_keeps_growing(site: Site) -> Steps:
    fill_limited(site, width=1, until=0)
    run_limited(site, 1, seconds=5)
    site.report(seconds=30, handled=10)
    yield
    site.backdate(LIMITED, HOUR, 40 * MINUTE)


@state("group-stalled", "'export'")
def limited_backlog_without_progress(site: Site) -> Steps:
    site.configure(HANDLER_TIMEOUT="1h")
    fill_limited(site, width=2)
    leases = run_limited(site, 2, seconds=11 * MINUTE)
    yield
    site.transport.settle(Settlement.ack(leases[0]))
    run_limited(site, 1, seconds=1)


@state("long-wait", "'reset'")
def limited_long_tasks_that_take_every_thread(site: Site) -> Steps:
    fill_limited(site, width=2)
    retried = site.claim()
    site.transport.settle(Settlement.retry(retried, HOUR, "OSError"))
    run_limited(site, 2, seconds=HOUR / 2)
    site.client.zadd(site.key("ready:2"), {retried.key: site.ms_ago(20 * MINUTE)})
    site.beat(("note", LIMITED, HOUR / 2), **{TIMED_FIELD: "note"})
    site.fill("reset", age=10 * MINUTE)
    yield
    site.queue.purge("reset")


@pytest.mark.parametrize(
    "name",
    [  # A scrape reads the outbox in another thread, which only sees committed rows.
        pytest.param(name, marks=pytest.mark.django_db(transaction="OUTBOX" in getsource(function)))
        for name, (function, *_) in STATES.items()
    ],
)
def test_only_states_that_need_action_warn(site: Site, admin_client: Client, name: str) -> None:
    set_up, warning, text = STATES[name]
    site.stop_clock()
    site.beat()
    if steps := set_up(site):
        next(steps)
        found = check(admin_client)
        assert list(found) == [warning]
        assert re.search(text, found[warning])
        next(steps, None)

    assert check(admin_client) == {}


@pytest.mark.django_db(transaction=True)
def test_due_work_counts_what_needs_a_worker_now(site: Site, admin_client: Client) -> None:
    def get_due_work() -> float:
        return float(re.findall(r"groupqueue_due_work\{.*\} (.+)", scrape(admin_client))[0])

    site.stop_clock()
    site.halt("halted")
    site.park("parked")
    site.schedule()
    publish("note", 1, group="later", delay=HOUR, on_commit=False)
    assert get_due_work() == 0

    site.publish("running")
    site.claim()
    site.publish("due", 1, 2)
    assert get_due_work() == 2
    make_overdue(site)
    assert get_due_work() == 3
    site.queue.stop()
    assert get_due_work() == 1
    site.queue.start()
    site.client.hset(site.key("schedule:report"), "tick", 1)
    assert get_due_work() == 4
    site.client.delete(site.key("schedule:report"))
    assert get_due_work() == 4

    site.configure(OUTBOX=True, MAX_GROUP_DEPTH=1)
    publish("note", 1, group="halted")  # Stays in the outbox.
    assert get_due_work() == 5


def test_due_work_counts_the_calls_that_a_limit_allows(site: Site) -> None:
    def get_due_work() -> int:
        return count_due_work(site.queue, site.queue.snapshot())

    for _ in range(2):
        publish("django.tasks", {"task": "note"}, group=LIMITED, width=3, on_commit=False)
    assert get_due_work() == 2
    site.publish(LIMITED, *range(10))
    assert get_due_work() == 3

    retried = site.claim()
    site.transport.settle(Settlement.retry(retried, HOUR, "OSError"))
    run_limited(site, 2, seconds=1)
    site.client.zadd(site.key("ready:2"), {retried.key: site.ms_ago(MINUTE)})
    assert get_due_work() == 3
    site.queue.pause(LIMITED)
    assert get_due_work() == 2


@pytest.mark.parametrize(("per_minute", "level"), [(2900, "notice"), (1500, "warning")])
def test_one_busy_shard_has_only_its_part_of_the_rate_limit(
    site: Site, per_minute: int, level: str
) -> None:
    site.stop_clock()
    site.configure(RATE="100/s")
    idle = site.queue.snapshot()
    site.fill("mail", age=HOUR)
    site.count(acked=per_minute)
    busy = site.queue.snapshot()

    [problem] = find_problems(site.queue, replace(busy, shards=(busy, idle)), None)

    assert (problem.id, problem.level) == ("long-wait", level)


@pytest.mark.django_db
@pytest.mark.parametrize(
    "name",
    [
        "backoff_longer_than_the_statistics",
        "call_that_timed_out",
        "head_that_is_refused_while_others_succeed",
        "last_run_of_a_schedule_failed",
        "long_wait_in_quarantine",
        "recent_dead_letter",
        "too_few_workers",
        "topic_without_a_handler",
    ],
)
def test_advised_commands_work_as_printed(site: Site, name: str) -> None:
    set_up, warning, _ = STATES[name]
    site.stop_clock()
    next(set_up(site))

    run_advice(warning)


@pytest.mark.django_db
@pytest.mark.parametrize("topic", ["-x", "it's 100% $HOME; ok", "long" * 30])
def test_advised_commands_name_the_queue_and_quote_names(site: Site, topic: str) -> None:
    site.settings.GROUPQUEUE = dict.fromkeys(
        ("default", "mail"), site.settings.GROUPQUEUE["default"]
    )
    queue = groupqueue.get_queue("mail")
    queue.pause_topic(topic)

    run_advice("topic-paused")

    assert not queue.snapshot().paused_topics


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("too_few_workers", "set concurrency"),
        ("more_is_published_than_the_rate_limit_allows", "Raise the limit"),
        ("import_that_no_worker_accepts", "--min-priority"),
    ],
)
def test_advice_on_a_long_wait_fits_its_cause(site: Site, name: str, remedy: str) -> None:
    set_up, warning, _ = STATES[name]
    site.stop_clock()
    next(set_up(site))

    assert remedy in get_hint(warning)


@pytest.mark.django_db(transaction=True)
def test_outbox_only_asks_for_a_worker_if_one_would_help(site: Site) -> None:
    set_up, warning, _ = STATES["unsent_outbox_row"]
    site.stop_clock()
    next(set_up(site))
    assert "Start a worker" not in get_hint(warning)

    site.client.delete(site.key("workers"))
    assert "Start a worker" in get_hint(warning)

    site.client.config_set("maxmemory", 1)
    try:
        assert "Redis is full" in get_hint(warning)
        run_advice(warning)
    finally:
        site.client.config_set("maxmemory", 0)

    site.configure(CONNECTION=f"redis://127.0.0.1:{free_port()}/0")
    assert "once Redis is available" in get_hint(warning)


def test_doctor_honours_both_ways_to_silence_a_server_check(site: Site) -> None:
    def get_ids() -> list[str]:
        return re.findall(r"\[(\S+)\]$", run_cli("doctor").stdout, re.MULTILINE)

    site.patch.setattr(preflight, "MIN_REDIS_VERSION", (99, 0))
    site.patch.setattr(preflight, "MIN_VALKEY_VERSION", (99, 0))
    assert get_ids() == ["old-server"]

    site.settings.SILENCED_SYSTEM_CHECKS = ["groupqueue.E101"]
    assert (get_ids(), run_cli("doctor").code) == ([], 0)

    site.settings.SILENCED_SYSTEM_CHECKS = []
    site.configure(SILENCED_PROBLEMS=["old-server"])
    assert (get_ids(), run_cli("doctor").code) == ([], 0)


def test_doctor_notices_a_shared_cache(site: Site) -> None:
    url = site.settings.GROUPQUEUE["default"]["CONNECTION"]
    backend = "django.core.cache.backends.redis.RedisCache"
    site.settings.CACHES = {"default": {"BACKEND": backend, "LOCATION": url}}
    assert "cache.clear()" in get_hint("shared-cache")
    assert run_cli("doctor", "--fail-level=warning").code == 0

    site.settings.SILENCED_SYSTEM_CHECKS = ["groupqueue.W005"]
    assert "no problems found" in run_cli("doctor").stdout


def test_silent_and_lost_workers_are_notices(site: Site) -> None:
    site.stop_clock()
    site.client.zadd(site.key("workers"), {"w": site.ms_ago(30)})
    site.client.zadd(site.key("workers:lost"), {"killed": site.ms_ago(MINUTE)})
    site.client.hset(site.key("worker:killed"), "pid", 1)

    problems = find_problems(site.queue, site.queue.snapshot(), None)

    levels = {problem.id: problem.level for problem in problems}
    assert levels == {"unresponsive-workers": "notice", "lost-workers": "notice"}


def test_every_problem_is_documented() -> None:
    tables = section(DOCS / "operations/doctor.md", "Problems")

    assert sorted(re.findall(r"^\| `([a-z-]+)` \|", tables, re.MULTILINE)) == sorted(PROBLEM_IDS)
    assert set(preflight.CHECK_IDS) < PROBLEM_IDS


def test_every_problem_is_named_in_a_test() -> None:
    source = "".join(path.read_text() for path in Path(__file__).parents[1].rglob("test_*.py"))

    assert PROBLEM_IDS - set(re.findall(r'["\[]([a-z-]+)["\]]', source)) == set()


def test_problem_needs_a_listed_id() -> None:
    with pytest.raises(ValueError, match="PROBLEM_IDS"):
        Problem("unlisted", "warning", "text", "hint")

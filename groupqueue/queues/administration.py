"""The `Queue` methods that administer the queue as a whole."""

from __future__ import annotations

from uuid import UUID

from groupqueue.core import calls
from groupqueue.core.identifiers import normalize_id
from groupqueue.core.operations.audit_log import Action, read_actions, record_action
from groupqueue.core.operations.bulk_jobs import BulkJob, JobView, read_jobs, submit_job
from groupqueue.core.operations.groups import resume_topic
from groupqueue.core.operations.integrity import IntegrityReport, audit_shards, repair_shards
from groupqueue.queues.base import BaseQueue, validate_total


class AdministrationMixin(BaseQueue):
    """Stop and repair the queue, pause its topics, and use its audit log and bulk jobs."""

    def stop(self, reason: str = "") -> bool:
        """Stop delivering messages from the whole queue.

        Running deliveries are allowed to finish. Publishing and group states are not affected.

        Args:
            reason: Reason shown to operators.

        Returns:
            False if the queue was already stopped, otherwise True.
        """
        return True in self.run(self._broadcast(calls.operations.stop, reason))

    async def astop(self, reason: str = "") -> bool:
        """Async version of `stop`."""
        return True in await self.arun(self._broadcast(calls.operations.stop, reason))

    def start(self) -> bool:
        """Restart a stopped queue.

        If a job is cancelling messages, wait for it to end first, or they can run. See `submit`.

        Returns:
            False if the queue was not stopped, otherwise True.
        """
        return True in self.run(self._broadcast(calls.operations.start))

    async def astart(self) -> bool:
        """Async version of `start`."""
        return True in await self.arun(self._broadcast(calls.operations.start))

    def pause_topic(self, topic: str, reason: str = "", *, user: str = "") -> bool:
        """Stop delivering a topic's messages, and suspend its schedule if it has one.

        A group whose first message has the topic waits without using attempts. Running deliveries
        are allowed to finish. `snapshot().paused_topics` lists the pauses.

        Args:
            topic: A topic, or a task's dotted path.
            reason: Reason shown to operators.
            user: Name shown to operators.

        Returns:
            False if the topic was already paused, otherwise True.

        Raises:
            InvalidArgument: If 100 topics are paused, or the topic isn't printable.
        """
        return True in self.run(self._broadcast(calls.operations.pause_topic, topic, reason, user))

    async def apause_topic(self, topic: str, reason: str = "", *, user: str = "") -> bool:
        """Async version of `pause_topic`."""
        flow = self._broadcast(calls.operations.pause_topic, topic, reason, user)
        return True in await self.arun(flow)

    def resume_topic(self, topic: str) -> bool:
        """Deliver a paused topic's messages again. Ticks that were skipped don't run.

        If a job is cancelling messages, wait for it to end first, or they can run. See `submit`.

        Args:
            topic: A topic, or a task's dotted path.

        Returns:
            False if the topic was not paused, otherwise True.
        """
        return True in self.run(self._broadcast(resume_topic, topic))

    async def aresume_topic(self, topic: str) -> bool:
        """Async version of `resume_topic`."""
        return True in await self.arun(self._broadcast(resume_topic, topic))

    def log_action(self, action: Action) -> None:
        """Add an entry to the audit log. The other methods of `Queue` don't write to the audit log.

        Args:
            action: The operator action to record.
        """
        # Bypass the router so that this works with an outdated SHARDS, e.g. after resharding.
        self.perform(record_action(self.prefix, action))

    async def alog_action(self, action: Action) -> None:
        """Async version of `log_action`."""
        await self.aperform(record_action(self.prefix, action))

    def audit_log(self, *, group: str = "", limit: int = 50) -> tuple[Action, ...]:
        """Read the audit log.

        Args:
            group: Only include actions on this group.
            limit: Maximum number of entries.

        Returns:
            The operator actions, newest first.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(self._on_first_shard(read_actions, group, validate_total(limit)))

    async def aaudit_log(self, *, group: str = "", limit: int = 50) -> tuple[Action, ...]:
        """Async version of `audit_log`."""
        return await self.arun(self._on_first_shard(read_actions, group, validate_total(limit)))

    def submit(self, job: BulkJob) -> str:
        """Submit a bulk job for the workers to run in the background.

        The other methods don't wait for the job. Before you start, resume, retry, redrive or delete
        any of its messages, poll `jobs` until the job's `has_applied_changes` is true. For a job
        that cancels, wait until `is_open` is false. To keep messages from starting while a job
        cancels them, call `pause_topic` first.

        Args:
            job: The job. It only covers the halted groups or dead letters that exist now.

        Returns:
            The job id.

        Raises:
            InvalidArgument: If the filter is invalid, or there are already 100 unfinished jobs.
        """
        return self.run(submit_job(self.shards, job))

    async def asubmit(self, job: BulkJob) -> str:
        """Async version of `submit`."""
        return await self.arun(submit_job(self.shards, job))

    def jobs(self) -> tuple[JobView, ...]:
        """List bulk jobs.

        Returns:
            The 100 most recent jobs, oldest first.
        """
        return self.run(self._on_first_shard(read_jobs)).jobs

    async def ajobs(self) -> tuple[JobView, ...]:
        """Async version of `jobs`."""
        return (await self.arun(self._on_first_shard(read_jobs))).jobs

    def stop_job(self, job_id: str | UUID) -> bool:
        """Stop a bulk job. Completed work is not undone.

        Args:
            job_id: The id returned by `submit`.

        Returns:
            False if the job had already finished, otherwise True.
        """
        return self.run(self._on_first_shard(calls.operations.stop_job, normalize_id(job_id)))

    async def astop_job(self, job_id: str | UUID) -> bool:
        """Async version of `stop_job`."""
        return await self.arun(
            self._on_first_shard(calls.operations.stop_job, normalize_id(job_id))
        )

    def check_integrity(self, *, limit: int = 1000) -> IntegrityReport:
        """Check the integrity of the queue's data without changing it.

        The check runs in small atomic steps, so workers and publishers can keep running.

        Args:
            limit: Maximum number of faults to report. The check stops after this many errors.

        Returns:
            A report of the faults, errors first.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(audit_shards(self.shards, validate_total(limit), self._skipped))

    async def acheck_integrity(self, *, limit: int = 1000) -> IntegrityReport:
        """Async version of `check_integrity`."""
        return await self.arun(audit_shards(self.shards, validate_total(limit), self._skipped))

    def repair(self, *, limit: int = 1000) -> IntegrityReport:
        """Fix all repairable faults in the queue's data, without deleting or reordering messages.

        Args:
            limit: Maximum number of faults to report. It doesn't limit the repairs.

        Returns:
            A report of the faults.

        Raises:
            InvalidArgument: If `limit` is out of range.
        """
        return self.run(repair_shards(self.shards, validate_total(limit)))

    async def arepair(self, *, limit: int = 1000) -> IntegrityReport:
        """Async version of `repair`."""
        return await self.arun(repair_shards(self.shards, validate_total(limit)))

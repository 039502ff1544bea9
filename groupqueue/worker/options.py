"""Worker options, parsed once from the command line and passed to each process."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field

from groupqueue.conf import QueueConfig
from groupqueue.core.calls.worker import Preference
from groupqueue.exceptions import ConfigurationError

# As `Preference.threshold`, this prefers the highest tier that has a due group.
_HIGHEST_DUE_TIER = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The options of `run_group_workers`. If an option is None, the queue's setting is used."""

    queues: tuple[str, ...]
    processes: int = 1
    concurrency: int = 1
    batch: int | None = None
    name: str = ""
    visibility: float | None = None
    min_priority: int = 0
    priority_share: float | None = None
    high_ratio: float | None = None
    priority_threshold: int | None = None
    burst: bool = False
    max_messages: int | None = None
    max_seconds: float | None = None
    max_messages_per_child: int | None = None
    max_memory_per_child: int | None = None
    """The limit on resident memory, in bytes."""
    shutdown_timeout: float = 30.0
    ignore_repeated_sigterm: bool = False
    conn_max_age: float | None = None
    http: str | None = None
    """The address of the health probe server, as "port" or "host:port"."""
    unsafe_server: bool = False
    verbosity: int = 1
    no_color: bool = False
    force_color: bool = False
    reload: bool = False
    terminal: str = ""
    """The path of the terminal on the supervisor's standard input, if any."""
    schedules: dict[str, str] = field(default_factory=dict, compare=False)
    """The supervisor's version of each schedule."""
    is_isolated: bool = False
    """Whether the process only runs quarantined messages. See `supervisor.isolation`."""

    def to_json(self) -> str:
        """Serialise the options for a child process."""
        values = asdict(self)
        # After a rollback, the process may be of a release that rejects options it doesn't know.
        # So the schedules are sent separately, and the newer options only if they are set.
        del values["schedules"]
        for name in ("force_color", "is_isolated", "no_color", "reload", "terminal"):
            if not values[name]:
                del values[name]
        return json.dumps(values)

    @classmethod
    def from_json(cls, text: str) -> WorkerOptions:
        """Deserialise the output of `to_json`, ignoring the options of a newer supervisor."""
        known = cls.__dataclass_fields__
        values = {name: value for name, value in json.loads(text).items() if name in known}
        values["queues"] = tuple(values["queues"])
        return cls(**values)

    def visibility_for(self, config: QueueConfig) -> float:
        """Return the visibility timeout for a queue, in seconds."""
        return config.visibility_timeout if self.visibility is None else self.visibility


class ClaimShares:
    """Allocates an exact share of a worker's claims to high-priority groups.

    Fractions carry over between fetches: with a share of 0.8 and one claim per fetch, four fetches
    in five claim by priority. The first claim is always by priority, so that short-lived workers
    also favour high-priority groups.

    Raises:
        ConfigurationError: If only one of the ratio and the threshold is set.
    """

    def __init__(self, options: WorkerOptions, config: QueueConfig) -> None:
        def resolve(option: float | None, setting: float | None) -> float | None:
            return setting if option is None else option

        ratio = resolve(options.high_ratio, config.high_ratio)
        threshold = resolve(options.priority_threshold, config.priority_threshold)
        share = resolve(options.priority_share, config.priority_share)
        self.min_priority = options.min_priority
        """The lowest tier to claim from."""
        if ratio is None and threshold is None:
            self._share = share or 0.0
            self._threshold = _HIGHEST_DUE_TIER
        elif ratio is not None and threshold is not None:
            self._share = ratio
            self._threshold = int(threshold)
        else:
            raise ConfigurationError("--high-ratio and --priority-threshold must be used together")
        # Start with just enough credit for the first claim. Later claims make up the difference.
        self._credit = 1.0 - self._share if self._share > 0 else 0.0
        """The claims owed to high-priority groups.

        Every claim earns `_share`, and every claim that is made by priority costs 1.
        """

    def preference(self, max_groups: int) -> Preference:
        """Return the priority settings for a fetch that claims up to `max_groups` groups."""
        # The epsilon stops floating-point error from rounding a whole claim down.
        earned = int(self._credit + max_groups * self._share + 1e-9)
        preferred = min(max(earned, 0), max_groups)
        return Preference(self.min_priority, preferred, self._threshold)

    def charge(self, preference: Preference, claimed: int) -> None:
        """Record a fetch's claims, so that later fetches give high-priority groups their share."""
        earned = claimed * self._share
        spent = min(preference.preferred, claimed)
        self._credit += earned - spent

    def refund(self, *, was_preferred: bool) -> None:
        """Undo the charge for a lease that was released before any of its messages ran."""
        spent = 1 if was_preferred else 0
        self._credit += spent - self._share

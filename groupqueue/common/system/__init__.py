"""Everything that differs between operating systems, behind one interface.

`System` describes the interface, and `system` is the module that implements it here: `posix` for
Linux and macOS, or `windows`. Other code uses `system` instead of checking the platform.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from selectors import BaseSelector
from typing import Any, NoReturn, Protocol

if sys.platform == "win32":
    from groupqueue.common.system import windows as _implementation
else:
    from groupqueue.common.system import posix as _implementation


class System(Protocol):
    """The operations that each system implements in its own way."""

    HAS_EMBEDDED_SERVER: bool
    """Whether a Valkey server can run here."""
    HAS_POSIX_SHELL: bool
    """Whether suggested commands are quoted for bash and zsh, rather than cmd and PowerShell."""
    KILL_TIMEOUT_SECONDS: float
    """The longest that `kill_tagged` waits."""

    def get_user_id(self) -> str:
        """Identify the current user without the environment or the user database."""

    # Signals --------------------------------------------------------------------------------

    def get_stop_signals(self) -> list[signal.Signals]:
        """Return the signals that stop a worker."""

    def unblock_signals(self, signals: Collection[int]) -> AbstractContextManager[None]:
        """Within the block, receive signals even if the parent process has blocked them."""

    # Files and pipes ------------------------------------------------------------------------

    def lock_file(self, fd: int, *, exclusive: bool) -> bool:
        """Lock a file until it is closed. Return False if the system has no advisory locks.

        Raises:
            OSError: If `exclusive` is true and the file is already locked.
        """

    def get_max_mapped_bytes(self) -> int:
        """Return the largest size that a mostly empty, memory-mapped file should have."""

    def unblock_pipe(self, fd: int) -> None:
        """Make one end of a pipe non-blocking."""

    def read_pipe(self, fd: int, max_bytes: int) -> bytes:
        """Read from a non-blocking pipe. Raise BlockingIOError if it is open but empty."""

    def create_pipe_selector(self) -> BaseSelector:
        """Return a selector for non-blocking pipes. It may also select pipes that are empty."""

    def is_broken_pipe(self, error: BaseException) -> bool:
        """Return whether an error means that the reader of a pipe has gone."""

    def is_socket_readable(self, fd: int) -> bool:
        """Return whether a socket has data to read or has been closed."""

    # Processes ------------------------------------------------------------------------------

    def prepare_spawn(
        self, inherited_fds: Collection[int], environment: Mapping[str, str] | None
    ) -> AbstractContextManager[dict[str, Any]]:
        """Provide the options with which `Popen` must start `sys.executable`, within the block."""

    def export_file(self, fd: int) -> int:
        """Return the number by which a new process knows a file that it inherits."""

    def import_file(self, number: int) -> int:
        """Return a file descriptor for a number from the parent's `export_file`."""

    def replace_process(self, arguments: Sequence[str]) -> NoReturn:
        """Run a Python command line in place of this program."""

    def get_resident_bytes(self) -> int:
        """Return the resident memory of this process, or its peak on macOS."""

    def is_killed(self, pid: int) -> bool:
        """Return whether a process is known to be dying, even if `wait()` can't report it yet."""

    def reap_orphans(self, children: Collection[int]) -> None:
        """As PID 1, collect adopted processes that have exited. `children` are left to `Popen`."""

    def tag_process(self) -> Sequence[int]:
        """Mark this process's future descendants, and return the argument for `kill_tagged`."""

    def kill_tagged(self, tag: Sequence[int], *, is_own: bool = False) -> None:
        """Make sure that the descendants of a tagged process end with it, unless they detached.

        `is_own` says that the caller is that process, which is about to exit.
        """

    def enable_stack_dumps(self, fd: int) -> None:
        """Write all stacks to a file on request, even while another thread holds the GIL."""

    def request_stack_dump(self, pid: int) -> bool:
        """Ask a process to write its stacks. Return False if the system has no way to ask."""

    # The terminal ---------------------------------------------------------------------------

    def find_terminal(self) -> str:
        """Return a name for the terminal on standard input, or "" if there is none."""

    def is_in_foreground(self) -> bool:
        """Return whether this process may read from its terminal."""

    def lock_terminal(self, terminal: str) -> AbstractContextManager[None]:
        """Wait until no other process has locked the terminal, and lock it within the block."""

    def open_terminal(self) -> AbstractContextManager[int]:
        """Provide a file descriptor that reads from the terminal, within the block."""

    def restore_terminal(self) -> None:
        """Undo readline's changes to the terminal, after a process has exited at a prompt."""


system: System = _implementation

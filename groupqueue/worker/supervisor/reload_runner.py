"""Run a reloaded worker's command line. If it fails, wait for a code change and run it again.

This file runs as a script, because an error in the settings or in an app ends the program before
the management command is loaded.
"""

from __future__ import annotations

import json
import os
import runpy
import sys
import time


def main() -> None:
    """Run the entry point and command line that are given as JSON in the only argument."""
    started_at = time.time()
    entry_point, original_argv = json.loads(sys.argv[1])
    target = entry_point["target"]
    is_module = entry_point["kind"] == "m"
    # Make `sys` look as if Python had started the target instead of this file.
    sys.orig_argv = original_argv
    if not sys.flags.safe_path:
        sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(target))
    sys.argv[:] = [target, *entry_point["arguments"]]
    try:
        if is_module:
            runpy.run_module(target, run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(target, run_name="__main__")
    except (Exception, SystemExit) as error:
        if isinstance(error, SystemExit) and not error.code:
            raise  # The worker has stopped normally.
        # The project's script may have to run before anything else is imported.
        from groupqueue.worker.supervisor import autoreload, original_command_line  # noqa: PLC0415

        autoreload.wait_for_repair(error, started_at)
        autoreload.restart(original_command_line.EntryPoint(**entry_point))


if __name__ == "__main__":
    main()

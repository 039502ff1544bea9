"""Run `python -m proof.simulation`."""

import os
import sys

# The product passes sets of ids to its scripts, so a trace depends on the order of sets.
if os.environ.get("PYTHONHASHSEED") != "0":
    os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606

from proof.simulation.cli import main

sys.exit(main())

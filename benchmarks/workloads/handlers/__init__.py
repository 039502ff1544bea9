"""Register only the handlers of the running benchmark, because unused ones affect a worker."""

from importlib import import_module

from benchmarks.workloads.project import get_project

import_module(f"{__name__}.{get_project().handlers}")

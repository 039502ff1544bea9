"""Settings for test workers: the suite's settings plus the test's ProcessConfig."""

from __future__ import annotations

import os

from django.core.exceptions import ImproperlyConfigured

from groupqueue.worker.child import is_worker_process
from tests import settings as suite
from tests.worker.process_config import load_config

CONFIG = load_config()
SECRET_KEY = suite.SECRET_KEY
DEBUG = False
USE_TZ = True
DEFAULT_AUTO_FIELD = suite.DEFAULT_AUTO_FIELD
INSTALLED_APPS = ["groupqueue", "tests.worker.project", *CONFIG.apps]
DATABASES = CONFIG.databases or suite.DATABASES
# Keep the "default" queue, which handlers use unless they specify another.
GROUPQUEUE = suite.GROUPQUEUE | CONFIG.queues
TASKS = getattr(suite, "TASKS", {})

if is_worker_process():
    match CONFIG.child_failure:
        case "exit":
            os._exit(3)
        case "improper":
            raise ImproperlyConfigured("simulated configuration error")
        case "setting":
            GROUPQUEUE = {
                name: {**keys, "VISIBILITY_TIMEOUT": "soon"} for name, keys in GROUPQUEUE.items()
            }
        case "handler":
            INSTALLED_APPS += ["tests.worker.project.duplicate_topic"]

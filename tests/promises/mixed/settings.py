"""Settings that turn on DURABLE and PIPELINE_COMMIT if the release has them."""

from __future__ import annotations

import json
import os
from pathlib import Path

import groupqueue
from groupqueue.conf import KEYS

# An old release is imported from outside this checkout.
RELEASE = "new" if Path(groupqueue.__file__).parents[1] == Path(__file__).parents[3] else "old"

SECRET_KEY = "insecure-test-key"
INSTALLED_APPS = ["groupqueue", "groupqueue.outbox", "tests.promises.mixed"]
DATABASES = {"default": json.loads(os.environ["MIXED_DATABASE"])}
GROUPQUEUE = {
    "default": {
        "CONNECTION": os.environ["MIXED_CONNECTION"],
        "OUTBOX": True,
        # No lease may expire on a slow machine, because that would repeat a message.
        "VISIBILITY_TIMEOUT": 600,
        **({"DURABLE": True, "RELAY_INTERVAL": 0.1} if "DURABLE" in KEYS else {}),
        **({"PIPELINE_COMMIT": True} if "PIPELINE_COMMIT" in KEYS else {}),
    }
}

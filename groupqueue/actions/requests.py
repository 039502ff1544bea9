"""Detect an operator's request that was sent twice, as by a double click."""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Mapping
from functools import partial

from groupqueue.actions.base import ActionContext
from groupqueue.core import calls
from groupqueue.exceptions import ServerUnavailable


def is_repeated(context: ActionContext, fields: Mapping[str, str]) -> bool:
    """Record a request, and return whether an identical one arrived in the last ten minutes."""
    text = json.dumps([context.name, fields], sort_keys=True)
    request = hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
    claim = partial(calls.operations.claim_request, request=request, claim=secrets.randbits(48))
    try:
        return not context.queue.run(context.queue.shards.at(0, claim))
    except ServerUnavailable:  # The action may only need another shard.
        return False

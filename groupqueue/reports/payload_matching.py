"""Match text against the part of a payload that operators can see.

Payloads are matched here rather than in Redis, after decoding and redaction. A search therefore
works with any codec, and reveals nothing that the operator couldn't read.
"""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Iterator

from django.utils.translation import gettext as _

from groupqueue import conf
from groupqueue.core.codec import JSONCodec
from groupqueue.core.display_names import TASK_TOPICS, format_payload
from groupqueue.core.text_formatting import truncate
from groupqueue.exceptions import InvalidArgument
from groupqueue.reports.payload_visibility import Message, get_visible_data

MAX_TEXT_LENGTH = 1000
EXCERPT_LENGTH = 120
EXCERPT_MARGIN = 30

_WORD = re.compile(rb"[a-z0-9]+")
_to_json = json.JSONEncoder(ensure_ascii=False).encode


class PayloadMatcher:
    """Finds a text in payloads, ignoring case.

    With `is_exact`, the text must be a whole string or number, such as one argument of a call.

    Raises:
        InvalidArgument: If the text is empty or too long, or `SHOW_PAYLOADS` hides all payloads.
    """

    def __init__(self, queue: str, text: str, *, is_exact: bool = False) -> None:
        config = conf.get_config(queue)
        if not config.show_payloads:
            message = _("Payloads can't be searched, because SHOW_PAYLOADS hides them.")
            raise InvalidArgument(message)
        text = text.strip()
        if not 0 < len(text) <= MAX_TEXT_LENGTH:
            message = _("The search text must be 1 to %(limit)d characters long, got %(length)d.")
            raise InvalidArgument(message % {"limit": MAX_TEXT_LENGTH, "length": len(text)})
        text = unicodedata.normalize("NFC", text)
        self._queue = queue
        self._exact_value = text.casefold() if is_exact else None
        # The text can be part of a string, in which JSON escapes quotes, or of the JSON itself.
        self._spellings = {text, _to_json(text)[1:-1]}
        # It can also be copied from a call as tables show it: send(17, to="eve").
        self._may_be_call = any(character in text for character in "(=)")
        self._failed_topics: set[str] = set()
        # However JSON spells the text, it has these words. That doesn't hold for another codec's
        # bytes, and a search mustn't depend on values that are redacted.
        self._words: set[bytes] = set()
        if type(config.codec) is JSONCodec and config.show_payloads is True:
            self._words = set(_WORD.findall(text.casefold().encode(errors="replace")))

    def rules_out(self, stored: bytes) -> bool:
        """Return whether a stored message can't match. This is much faster than decoding it."""
        if not stored.isascii() or b"\\u" in stored:  # Some other characters fold to ASCII letters.
            return False
        lowercase = stored.lower()
        return any(word not in lowercase for word in self._words)

    def find(self, message: Message) -> str | None:
        """Return the text's surroundings, "" if it's absent, or None if nothing is visible."""
        if not message.topic:  # The body is corrupt.
            return None
        data = get_visible_data(self._queue, message, self._failed_topics)
        if "payload" not in data:
            return None
        payload = data["payload"]
        is_call = message.topic in TASK_TOPICS and isinstance(payload, dict)
        # A call's other fields are options, which are the same for many tasks.
        searched = [payload.get("args"), payload.get("kwargs")] if is_call else payload
        if self._exact_value is not None and self._exact_value not in _get_values(searched):
            return ""
        excerpt = self._get_excerpt(_to_json(searched))
        if is_call and not excerpt and self._may_be_call:
            return self._get_excerpt(format_payload(message.topic, payload))
        return excerpt

    def _get_excerpt(self, text: str) -> str:
        text = unicodedata.normalize("NFC", text)
        folded = text.casefold()
        if not any(spelling.casefold() in folded for spelling in self._spellings):
            return ""
        # Case folding can change a text's length, so its offsets don't apply here.
        found = re.search("|".join(map(re.escape, self._spellings)), text, re.IGNORECASE)
        offset = found.start() if found else 0
        start = min(offset - EXCERPT_MARGIN, len(text) - EXCERPT_LENGTH + 1)
        return truncate(f"…{text[start:]}" if start > 0 else text, EXCERPT_LENGTH)


def _get_values(payload: object) -> Iterator[str]:
    """Yield the strings and numbers in a payload of JSON types, as case-folded text."""
    pending = [payload]
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            pending += value.values()
        elif isinstance(value, list | tuple):
            pending += value
        elif isinstance(value, str):
            yield unicodedata.normalize("NFC", value).casefold()
        else:
            yield _to_json(value)

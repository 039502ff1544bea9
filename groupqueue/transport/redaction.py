"""Remove credentials from the text of driver errors.

redis-py can include a client's options in an error, and a server can quote the arguments of AUTH.
"""

from __future__ import annotations

import re
import sys
import traceback
from collections import deque
from contextlib import suppress
from urllib.parse import quote

from groupqueue.core.exception_chains import (
    get_cause,
    get_context,
    get_members,
    get_message,
    get_traceback,
)

MASK = "***"
# A shorter secret is only masked as a whole word, so that "a" doesn't garble every message.
MIN_SUBSTRING_LENGTH = 8
MAX_TOKENS = 64

_PATTERNS = (
    re.compile(r"""(password['"]?(?:=|: (?=b?['"])))(?!None\b)(?:b?'.*?'|b?".*?"|[^\s,&)]+)"""),
    re.compile(r"(://[^\s/:@]*:)[^\s/]+(?=@)"),
    # The server truncates these arguments, so they may not match a known secret.
    re.compile(r"(?i)(unknown command .(?:AUTH|HELLO)., with args beginning with: ).+"),
)

_passwords: set[str] = set()
_tokens: deque[str] = deque(maxlen=MAX_TOKENS)


def register_secret(secret: object, *, expires: bool = False) -> None:
    """Mask a value in all later errors. Only the most recent of the values that expire are kept."""
    if not secret or not isinstance(secret, str | bytes):
        return
    text = secret.decode(errors="replace") if isinstance(secret, bytes) else secret
    data = secret if isinstance(secret, bytes) else secret.encode(errors="replace")
    forms = {text, repr(text)[1:-1], repr(data)[2:-1], quote(data, safe="")}
    if expires:
        _tokens.extend(forms.difference(_tokens.copy()))
    else:
        _passwords.update(forms)


def redact(text: str) -> str:
    """Mask known secrets, and anything else that looks like a password."""
    for secret in sorted([*_passwords.copy(), *_tokens.copy()], key=len, reverse=True):
        if len(secret) >= MIN_SUBSTRING_LENGTH:
            text = text.replace(secret, MASK)
        elif secret in text:
            text = re.sub(rf"(?<![^\W_]){re.escape(secret)}(?![^\W_])", MASK, text)
    for pattern in _PATTERNS:
        text = pattern.sub(rf"\1{MASK}", text)
    return text


def redact_error(error: BaseException) -> str:
    """Redact an exception and those chained to it in place, and return its redacted message.

    Tracebacks and error trackers print the whole chain. An exception that the caller was already
    handling belongs to the project, and is left alone.
    """
    pending, seen = [error], set()
    catcher = error.__traceback__.tb_frame if error.__traceback__ else None
    caller = catcher.f_back if catcher else sys._getframe(1)
    callers = {frame for frame, _ in traceback.walk_stack(caller)} if caller else set()
    while pending:
        current = pending.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        _redact_attributes(current)
        pending += get_members(current)
        for link, read in (("__cause__", get_cause), ("__context__", get_context)):
            linked = read(current)
            caught = None if linked is None else get_traceback(linked)
            if linked is not None and not (caught and caught.tb_frame in callers):
                if not _redact_attributes(linked):
                    linked = _replace_error(linked)
                    setattr(current, link, linked)
                pending.append(linked)
    return redact(get_message(error))


def _redact_attributes(error: BaseException) -> bool:
    """Redact a single exception, and return whether its message is now free of secrets."""
    with suppress(Exception):  # The exception may be immutable.
        if _has_secret(error):
            error.args = tuple(
                redact(str(value)) if _has_secret(value) else value for value in error.args
            )
            if isinstance(error, OSError) and error.strerror:
                error.strerror = redact(error.strerror)
        if notes := getattr(error, "__notes__", None):
            error.__notes__ = [redact(note) for note in notes]
    return not _has_secret(error)


def _replace_error(error: BaseException) -> Exception:
    """Return a substitute for an exception that doesn't build its message from its arguments."""
    substitute = Exception(f"{type(error).__name__}: {redact(get_message(error))}")
    return substitute.with_traceback(error.__traceback__)


def _has_secret(value: object) -> bool:
    text = get_message(value)
    return redact(text) != text

"""Validate Redis URLs without redis-py. Errors never include the URL, which may have a password."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from groupqueue.exceptions import ConfigurationError

SCHEMES = ("redis://", "rediss://", "unix://")
CLUSTER_SCHEMES = ("redis+cluster://", "rediss+cluster://")


def needs_driver(url: str) -> bool:
    """Return whether a URL has parts that `validate_url` doesn't cover: options, or seed nodes."""
    return "?" in url or not url.startswith(SCHEMES)


def validate_url(url: str, path: str) -> None:
    """Raise ConfigurationError if a URL is malformed.

    An unescaped password can be misparsed as another part of the URL. Rejecting it here keeps it
    out of redis-py's error messages and out of displayed addresses.
    """
    reason = ""
    try:
        parts = urlsplit(url)
    except ValueError:
        reason = "it cannot be parsed"
    else:
        try:
            _ = parts.port
        except ValueError:
            reason = "the port must be a number no greater than 65535"
        # redis-py would silently use database 0 for an invalid path, and ignore the other mistakes.
        if parts.scheme != "unix" and not re.fullmatch(r"/?\d*/?", parts.path):
            reason = "the path must be a database number"
        elif "," in parts.netloc.rpartition("@")[2]:
            reason = "multiple hosts require redis+cluster:// or rediss+cluster://"
        elif "#" in url:
            reason = "# must be escaped as %23"
        elif parts.query and not all("=" in option for option in parts.query.split("&")):
            reason = "query parameters must have the form name=value"
    if reason and url.endswith((" ", '"', "'")):
        reason = "it ends with a space or a quotation mark"
    if reason:
        raise ConfigurationError(f"{path} is not a valid Redis URL: {reason}") from None

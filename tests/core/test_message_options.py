"""Tests for validating and encoding publishing options."""

from __future__ import annotations

import datetime
from typing import Any

import pytest

from groupqueue.core.message_options import MAX_DELAY_MS, build_envelope_options, encode_due_time
from groupqueue.core.messages import EnvelopeOptions, Outgoing
from groupqueue.exceptions import InvalidMessage
from tests.table_rows import row

NOON = datetime.datetime(2027, 3, 1, 12, tzinfo=datetime.UTC)
NOON_MS = "1803902400000"
MINUTE = datetime.timedelta(minutes=1)


def build_options(
    *, group: str | None = "g", content: bytes = b"body", aware_only: bool = True, **kwargs: Any
) -> EnvelopeOptions:
    """Encode the options of a message created with these arguments."""
    message = Outgoing("t", None, group=group, **kwargs)
    assert message.options
    return build_envelope_options(
        message, content, default_dedup_window=300.0, aware_only=aware_only
    )


def build_dedup_options(**kwargs: Any) -> EnvelopeOptions:
    """Like `build_options()`, with a default dedup key."""
    return build_options(**{"dedup_key": "key"} | kwargs)


def test_message_reports_whether_any_publishing_option_is_set():
    for hold in (False, None):
        message = Outgoing("t", None, group="g", priority=3, headers={"a": 1}, hold=hold)
        assert not message.options

    for option in [
        {"delay": 0},
        {"eta": NOON},
        {"hold": True},
        {"dedup_key": ""},
        {"dedup_window": 1},
        {"dedup_by": "content"},
        {"expires_in": 0},
        {"width": 1},
    ]:
        assert Outgoing("t", None, group="g", **option).options


# Scheduling ------------------------------------------------------------------------------------


def test_delay_is_encoded_as_an_offset_and_eta_as_a_timestamp():
    for kwargs, due in [
        ({"delay": 0}, "+0"),
        ({"delay": 1.5}, "+1500"),
        ({"delay": MINUTE}, "+60000"),
        ({"delay": datetime.timedelta(days=365)}, "+31536000000"),
        ({"eta": NOON}, NOON_MS),
        ({"eta": NOON.astimezone(datetime.timezone(MINUTE * 330))}, NOON_MS),
        ({"eta": NOON + datetime.timedelta(microseconds=1500)}, "1803902400002"),
        ({"eta": datetime.datetime(1960, 1, 1, tzinfo=datetime.UTC)}, "1"),
    ]:
        assert build_options(**kwargs) == EnvelopeOptions(due=due)
        assert encode_due_time(kwargs.get("delay"), kwargs.get("eta"), aware_only=True) == due


def test_naive_eta_is_local_time_without_use_tz():
    naive = datetime.datetime(2027, 3, 1, 12)  # noqa: DTZ001 - deliberately naive

    options = build_options(eta=naive, aware_only=False)

    assert options == EnvelopeOptions(due=str(round(naive.timestamp() * 1000)))


def test_hold_is_accepted_with_delay_or_eta():
    assert build_options(hold=True, delay=5) == EnvelopeOptions(due="+5000", hold=True)
    assert build_options(hold=True, eta=NOON) == EnvelopeOptions(due=NOON_MS, hold=True)


def test_width_must_be_from_1_to_1000_and_requires_a_group():
    for width in [1, 2, 1000]:
        assert build_options(width=width) == EnvelopeOptions(width=width)

    for width in [0, -1, 1001, True, 2.0, "2"]:
        with row(width), pytest.raises(InvalidMessage, match="an integer from 1 to 1000"):
            build_options(width=width)

    with pytest.raises(InvalidMessage, match="requires a group"):
        build_options(width=2, group=None)


# Expiry and dedup ------------------------------------------------------------------------------


def test_expires_in_is_converted_to_milliseconds():
    for expires_in, expires_ms in [(0.001, 1), (90, 90_000), (MINUTE, 60_000)]:
        assert build_options(expires_in=expires_in) == EnvelopeOptions(expires_ms=expires_ms)


def test_dedup_key_and_dedup_window_are_copied_to_envelope_options():
    default = build_dedup_options()
    custom = build_dedup_options(dedup_window=MINUTE)

    assert (default.dedup_key, default.dedup_ms) == ("key", 300_000)
    assert custom.dedup_ms == 60_000

    for key in ["k", "k" * 512, "é" * 256, "a:b {c}\n"]:
        assert build_dedup_options(dedup_key=key).dedup_key == key


def test_dedup_digest_does_not_depend_on_publishing_options():
    first = build_dedup_options()
    second = build_dedup_options(dedup_key="other", delay=5, expires_in=9, dedup_window=1)

    assert first.digest == second.digest
    assert len(first.digest) == 32


def test_dedup_digest_depends_on_group_and_content():
    contents = [("g", b"body"), ("g", b"Body"), ("h", b"body"), (None, b"body"), ("gb", b"ody")]
    contents += [("é" * 256, b"body"), ("é" * 255, b"body")]

    digests = {build_dedup_options(group=group, content=body).digest for group, body in contents}

    assert len(digests) == len(contents)


def test_dedup_by_option_overrides_the_queue_default():
    by_content = build_dedup_options()
    by_key = build_dedup_options(dedup_by="key")

    # The digest is still stored, in case a later publish compares content.
    assert by_key == by_content._replace(digest=f"*{by_content.digest}")
    assert build_dedup_options(dedup_by="content") == by_content
    for dedup_by, expected in [(None, by_key), ("key", by_key), ("content", by_content)]:
        message = Outgoing("t", None, group="g", dedup_key="key", dedup_by=dedup_by)
        options = build_envelope_options(
            message, b"body", default_dedup_window=300, default_dedup_by="key", aware_only=True
        )
        assert options == expected


# Invalid options -------------------------------------------------------------------------------

TOO_LONG = MAX_DELAY_MS / 1000 + 1
INVALID_OPTIONS = [
    ({"delay": -1}, "^delay .*0 seconds to 100 years.*-1"),
    ({"delay": -MINUTE}, "^delay .*-60"),
    ({"delay": "5"}, "^delay .*'5'"),
    ({"delay": True}, "^delay .*True"),
    ({"delay": float("nan")}, "^delay .*nan"),
    ({"delay": float("inf")}, "^delay .*inf"),
    ({"delay": TOO_LONG}, "^delay .*100 years"),
    ({"delay": 1, "eta": NOON}, "^delay and eta"),
    ({"eta": NOON.replace(tzinfo=None)}, "^eta .*USE_TZ"),
    ({"eta": NOON.date()}, "^eta .*datetime.date.2027"),
    ({"eta": 1803902400}, "^eta .*1803902400"),
    ({"hold": True}, "^hold.*delay"),
    ({"hold": True, "dedup_key": "k"}, "^hold.*delay"),
    ({"expires_in": 0}, "^expires_in .*0.001 seconds"),
    ({"expires_in": -5}, "^expires_in .*-5"),
    ({"expires_in": TOO_LONG}, "^expires_in .*100 years"),
    ({"expires_in": NOON}, "^expires_in .*2027"),
    ({"dedup_window": 5}, "^dedup_window .*dedup_key"),
    ({"dedup_by": "key"}, "^dedup_by .*dedup_key"),
    ({"dedup_key": "k", "dedup_by": "id"}, "^dedup_by .*'content' or 'key'.*'id'"),
    ({"dedup_key": "k", "dedup_by": True}, "^dedup_by .*True"),
    ({"dedup_key": "k", "dedup_window": 0}, "^dedup_window .*0.001 seconds"),
    ({"dedup_key": 17}, "^dedup_key .*17"),
    ({"dedup_key": b"k"}, "^dedup_key .*b'k'"),
    ({"dedup_key": ""}, "dedup_key .*512 bytes.*0"),
    ({"dedup_key": "k" * 513}, "dedup_key .*512 bytes.*513"),
    ({"dedup_key": "é" * 257}, "dedup_key .*512 bytes.*514"),
    ({"dedup_key": "\ud800"}, "^dedup_key .*UTF-8"),
]


def test_invalid_options_are_rejected():
    for kwargs, pattern in INVALID_OPTIONS:
        with row(kwargs), pytest.raises(InvalidMessage, match=pattern):
            build_options(**kwargs)

    with pytest.raises(InvalidMessage, match="out of range"):
        build_options(eta=datetime.datetime(1, 1, 1), aware_only=False)  # noqa: DTZ001

    with pytest.raises(InvalidMessage, match="delay or eta"):
        encode_due_time(None, None, aware_only=True)

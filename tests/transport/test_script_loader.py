"""Tests for finding Lua scripts and library sections, and for assembling them."""

from __future__ import annotations

import json
import re
import zipfile
from types import SimpleNamespace

import pytest

from groupqueue.conf import PENDING_RESULT_RETENTION_SECONDS
from groupqueue.core.calls import durable
from groupqueue.core.inspection.worker_status import HEARTBEAT_TIMEOUT_SECONDS
from groupqueue.core.messages import HEADER_LENGTH, ID_LENGTH, TIMESTAMP_LENGTH
from groupqueue.reports.problems.reading import SUCCESS_MINUTES
from groupqueue.transport import scripts
from groupqueue.worker.dispatch.retry_share import LONG_REST_SECONDS, UNLIMITED_TURNS
from tests.transport import lua_files

SCRIPT = "-- FLAGS\n--@include a\n"


def assemble(script: str, library: str = "") -> str:
    with lua_files.override({"area/x.lua": script, "common/_library.lua": library}):
        return scripts.load("x").source


def parse_literal(text: str) -> object:
    """Parse a Lua number or string, whose escapes are decimal."""
    return json.loads(re.sub(r"\\(\d+)", lambda match: chr(int(match[1])), text))


def test_only_included_sections_are_sent():
    library = "-- Summary.\n\n--@define b\nB\n--@define a\nA\n--@define c\nC\n"

    assert assemble(SCRIPT, library) == "#!lua\nA\n"


def test_shared_section_is_included_once():
    library = "--@define a\n--@include c\nA\n--@define b\n--@include c\nB\n--@define c\nC\n"

    assert assemble(f"{SCRIPT}--@include b\n", library) == "#!lua\nC\nA\nB\n"


def test_lazy_section_gets_its_own_copy_of_included_sections():
    library = "--@define a\n--@include b\nA\n--@define b\nB\n"

    assert assemble("-- FLAGS\n--@lazy a\n--@include b\nX\n", library) == (
        "#!lua\nlocal function a(...)\n  B\n  A\n  return a(...)\nend\nB\nX\n"
    )


def test_constants_are_substituted_in_scripts_and_sections():
    library = '--@const SIZE 32\n--@const FORMAT "%d"\n--@define a\nf(FORMAT)\n'

    assert assemble(f"{SCRIPT}g(-SIZE, MAX_SIZE)\n", library) == (
        '#!lua\nf("%d")\ng(-32, MAX_SIZE)\n'
    )


def test_constants_match_their_python_counterparts():
    published_end = ID_LENGTH + TIMESTAMP_LENGTH
    constants = scripts._index().constants

    assert {name: parse_literal(value.text) for name, value in constants.items()} == {
        "FORGOTTEN_TTL_MS": 60_000,
        "RETRY_LEAD_US": 1,
        "SLOW_TTL_SECONDS": "86400",
        "UNLIMITED_TURNS": UNLIMITED_TURNS,
        "MAX_SLOT_REST_MS": LONG_REST_SECONDS * 1000,
        "STREAK_TTL_SECONDS": str(SUCCESS_MINUTES * 60),
        "ID_LENGTH": ID_LENGTH,
        "PUBLISHED_START": ID_LENGTH + 1,
        "PUBLISHED_END": published_end,
        "EXPIRES_START": published_end + 1,
        "HEADER_LENGTH": HEADER_LENGTH,
        "BODY_START": HEADER_LENGTH + 1,
        "TIMESTAMP_LENGTH": TIMESTAMP_LENGTH,
        "TIMESTAMP_FORMAT": f"%0{TIMESTAMP_LENGTH}d",
        "NO_EXPIRY": "0" * TIMESTAMP_LENGTH,
        "CANCELLED_EXPIRY": "2".zfill(TIMESTAMP_LENGTH),
        "ISOLATED_BATCH_SIZE": "-1",
        "LEASE_GROUP": 1,
        "LEASE_TOKEN": 2,
        "LEASE_DELIVERIES": 3,
        "LEASE_FAILURES": 4,
        "LEASE_TIER": 5,
        "LEASE_ELEMENT": 6,
        "LEASE_REST": 7,
        "LEASE_MARK_ISOLATED": "",
        "LEASE_MARK_LAST": 0,
        "PLACEMENT_GROUP": 1,
        "PLACEMENT_TIER": 2,
        "PLACEMENT_DUE": 3,
        "PLACEMENT_REMAINING": 4,
        "TASK_RECORD_GROUP": 1,
        "TASK_RECORD_BODY": 2,
        "TASK_RECORD_FIRST_ENTRY": 3,
        "HISTORY_RUN_END": "\xfc",
        "HISTORY_ENTRY_START": "\xfd",
        "HISTORY_SEPARATOR": "\xfe",
        "WHOLE_QUEUE": "",
        "CHANGE_FINISHED": "F",
        "CHANGE_RESCHEDULED": "S",
        "CHANGE_REDRIVEN_TO_FRONT": "R",
        "CHANGE_REDRIVEN_TO_TAIL": "T",
        "CHANGE_DEAD": "D",
        "CHANGE_EDITED": "E",
        "CHANGE_ORDERED": "O",
        "HALT_REDRIVEN": "redriven",
        "CHANGE_ID_START": durable._ID_START + 1,
        "CHANGE_HEADER_LENGTH": durable._DETAIL_START,
        "CONTROL_STOP": "S",
        "CONTROL_PAUSE": "P",
        "CONTROL_TOPIC_PAUSE": "N",
        "CONTROL_RATE": "R",
        "UNKNOWN_POSITION": 0,
        "MAX_FAULT_DETAIL": 50,
        "PTTL_NEVER_EXPIRES": -1,
        "LIST_COMPLETE": "complete",
        "LIST_SEALED": "all",
        "MOVING_LEASED": "leased",
        "MOVING_OPEN": "0",
        "ONE_MICROSECOND": 0.001,
        "WAIT_INDEFINITELY": -1,
        "SLOT_NONE": "0",
        "SLOT_IN_FLIGHT": "1",
        "SLOT_WAITING": "2",
        "SLOT_HALTED": "3",
        "PENDING_TASK_TTL_MS": PENDING_RESULT_RETENTION_SECONDS * 1000,
        "MIN_TASK_TTL_MS": 86_400_000,
        "HEARTBEAT_TIMEOUT_MS": HEARTBEAT_TIMEOUT_SECONDS * 1000,
    }


def test_section_and_script_can_share_a_name():
    assert assemble("-- FLAGS\n--@include x\nX\n", "--@define x\nA\n") == "#!lua\nA\nX\n"


def test_comments_and_blank_lines_are_not_sent():
    script = '-- x\n-- FLAGS no-writes\n\n  -- why\nreturn "--@keep -- this"\n'

    assert assemble(script) == '#!lua flags=no-writes\nreturn "--@keep -- this"\n'


@pytest.mark.parametrize(
    ("script", "library", "error"),
    [
        ("return 1\n", "", r"area/x\.lua.*FLAGS"),
        (SCRIPT, "", r"area/x\.lua.*unknown.*'a'"),
        (SCRIPT, "--@define a\n--@lazy b\n", r"common/_library\.lua.*unknown.*'b'"),
        (SCRIPT, "--@define a\n--@define a\n", "duplicate.*'a'"),
        (SCRIPT, "--@const AB 1\n--@const AB 2\n", "duplicate.*'AB'"),
        (SCRIPT, "--@define a\n--@include a\n", "circular.*a → a"),
        (SCRIPT, "--@define a\n--@include b\n--@define b\n--@include a\n", "a → b → a"),
        (SCRIPT, "local lost = 1\n--@define a\n", r"_library\.lua.*before"),
        (SCRIPT, "--@define a\nA\n--@defin b\nB\n", r"_library\.lua.*--@defin b"),
        ("-- FLAGS\n--@define a\n", "", r"x\.lua.*--@define a"),
    ],
)
def test_invalid_sources_are_rejected(script, library, error):
    with pytest.raises(ValueError, match=error):
        assemble(script, library)


@pytest.mark.parametrize(("file", "text"), [("x.lua", SCRIPT), ("_library.lua", "--@define x\n")])
def test_duplicate_name_is_reported_with_both_files(file, text):
    with (
        lua_files.override({f"one/{file}": text, f"two/{file}": text}),
        pytest.raises(ValueError, match=f"'x'.*one/{file}.*two/{file}"),
    ):
        scripts.names()


@pytest.mark.parametrize("name", ["no-such-script", "_shard", "open_shard"])
def test_unknown_script_is_reported_by_name(name):
    with pytest.raises(FileNotFoundError, match=name):
        scripts.load(name)


def test_files_are_read_from_a_zipped_package(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "package.zip", "w") as archive:
        for path in ("README.md", "area/x.lua", "area/.#x.lua", "area/x.lua~"):
            archive.writestr(f"lua/{path}", SCRIPT)
        package = SimpleNamespace(files=lambda _: zipfile.Path(archive))
        monkeypatch.setattr(scripts, "resources", package)

        assert scripts._read_files() == {"area/x.lua": SCRIPT}

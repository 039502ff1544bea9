"""Tests that queue data is never executed and cannot crash a worker."""

from __future__ import annotations

import ast
import functools
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import groupqueue
from groupqueue.core.calls import Settlement
from groupqueue.core.codec import Content, JSONCodec
from groupqueue.exceptions import CorruptMessage
from groupqueue.transport.connections import get_transport
from tests.management.conftest import QueueHelper, run_cli
from tests.table_rows import row
from tests.transport import lua_files
from tests.worker.harness import WorkerHarness

pytestmark = pytest.mark.slow

Nodes = list[ast.AST]

PACKAGE = Path(groupqueue.__file__).parent
# Deserializing with these modules can execute arbitrary code.
UNSAFE_MODULES = {
    "_pickle", "cPickle", "cloudpickle", "code", "codeop", "dill", "joblib", "jsonpickle",
    "marshal", "pickle", "runpy", "shelve", "yaml",
}  # fmt: skip
UNSAFE_FUNCTIONS = {"__import__", "compile", "eval", "exec"}
# These import names from the settings or from constants. Task names come from messages, but are
# only resolved within the project's own modules.
ALLOWED_DYNAMIC_IMPORTS = {
    "checks.py": "import_string",
    "common/compat.py": "import_module",
    "common/lazy_exports.py": "import_module",
    "core/payload_types.py": "import_module",
    "core/periodic_schedules.py": "import_module",
    "registry/__init__.py": "import_module",
    "registry/middleware.py": "import_string",
    "transport/django_test_hooks.py": "import_module",
    "conf/schema.py": "import_string",
    "tasks/loading.py": "import_module",
    "tasks/pickling.py": "import_string",  # Only while unpickling, which trusts its input anyway.
    "transport/connections.py": "import_string",
    "worker/debugging.py": "import_module",  # Always readline.
}


@functools.cache
def modules() -> list[tuple[str, Nodes]]:
    """Return the relative path of each module in the package, with its imports and calls."""
    return [
        (path.relative_to(PACKAGE).as_posix(), parse(path.read_text("utf-8")))
        for path in sorted(PACKAGE.rglob("*.py"))
    ]


def parse(code: str) -> Nodes:
    kinds = (ast.Import, ast.ImportFrom, ast.Call)
    return [node for node in ast.walk(ast.parse(code)) if isinstance(node, kinds)]


def imported_packages(nodes: Nodes) -> Iterator[str]:
    """Yield the top-level package of every import, including nested imports."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module.partition(".")[0]


def called_functions(nodes: Nodes) -> Iterator[str]:
    """Yield the name of every function called.

    Attribute calls stay qualified, so that `re.compile` isn't mistaken for the builtin.
    """
    for node in nodes:
        if isinstance(node, ast.Call):
            if isinstance(node.func, ast.Name):
                yield node.func.id
            elif isinstance(node.func, ast.Attribute):
                receiver = ast.unparse(node.func.value)
                is_builtin = receiver in ("builtins", "importlib", "__builtins__")
                yield node.func.attr if is_builtin else f"{receiver}.{node.func.attr}"


def test_no_unsafe_imports() -> None:
    violations = {
        path: names
        for path, nodes in modules()
        if (names := UNSAFE_MODULES & {*imported_packages(nodes)})
    }

    # Child processes and --reload use runpy to run the supervisor's entry point.
    runners = ("worker/child.py", "worker/supervisor/reload_runner.py")
    assert violations == {path: {"runpy"} for path in runners}


def test_no_eval_or_exec() -> None:
    violations = {
        path: names
        for path, nodes in modules()
        if (names := UNSAFE_FUNCTIONS & {*called_functions(nodes)})
    }

    assert violations == {}


def test_dynamic_imports_are_allowlisted() -> None:
    dynamic_imports = {
        path: name
        for path, nodes in modules()
        for name in {*called_functions(nodes)} & {"import_module", "import_string"}
    }

    assert dynamic_imports == ALLOWED_DYNAMIC_IMPORTS


def test_scanner_detects_unsafe_code() -> None:
    for code in [
        "import pickle",
        "def f():\n    from yaml import load",
        "eval('1')",
        "builtins.exec('1')",
        "__import__('os')",
    ]:
        nodes = parse(code)

        assert UNSAFE_MODULES & {*imported_packages(nodes)} or UNSAFE_FUNCTIONS & {
            *called_functions(nodes)
        }


def test_lua_scripts_do_not_load_code() -> None:
    for part in lua_files.parts():
        words = set(re.findall(r"\w+", lua_files.read_code(part)))
        assert not words & {"cjson", "cmsgpack", "dofile", "load", "loadfile", "loadstring"}, part


# Hostile JSON ---------------------------------------------------------------------------------


def body(payload: str, *, topic: str = '"note"') -> bytes:
    """Return a message body with the given raw JSON as its payload."""
    return f"[{topic},{payload}]".encode()


INVALID_BODIES = {
    "5000-digit integer": body("9" * 5000),
    "not a number": body("NaN"),
    "infinity": body('{"a":-Infinity}'),
    "float overflow": body("1e999"),
    "lone surrogate": body('"\\ud83d"'),
    "lone surrogate in a key": body('{"\\uDE00":1}'),
    "lone surrogate as the topic": body("1", topic='"\\ud83d"'),
    "invalid UTF-8": b'["note","\xed\xa0\xbd"]',
    "deeply nested arrays": body("[" * 100_000 + "]" * 100_000),
    "unclosed arrays": b"[" * 1_000_000,
    "deeply nested objects": body('{"a":' * 100_000 + "1" + "}" * 100_000),
    "a pickle": b"cos\nsystem\n(S'exit 1'\ntR.",
    "YAML object tag": b'!!python/object/apply:os.system ["exit 1"]',
    "empty body": b"",
    "non-string topic": body("1", topic='{"__class__":"os.system"}'),
    "two documents": body("1") * 2,
    "trailing NUL": body("1") + b"\0",
    "UTF-16": json.dumps(["note", 1]).encode("utf-16"),
}
UNUSUAL_BODIES: dict[str, tuple[bytes, Any]] = {
    "4000-digit integer": (body("9" * 4000), int("9" * 4000)),
    "duplicate key": (body('{"n":1,"n":2}'), {"n": 2}),
    "surrogate pair": (body('"\\ud83d\\ude00"'), "\U0001f600"),
    "escaped backslash before u": (body('"\\\\ud83d"'), "\\ud83d"),
    "float underflow": (body("1e-999"), 0.0),
    "dunder keys": (body('{"__class__":"os","__init__":1}'), None),
    "control characters": (body('"<script>\\u0000\\u001b[2J\\u202e"'), None),
}


def test_hostile_json_is_rejected() -> None:
    for case, data in INVALID_BODIES.items():
        with row(case), pytest.raises(CorruptMessage):
            JSONCodec().decode(data)


def test_unusual_json_is_decoded() -> None:
    for case, (data, payload) in UNUSUAL_BODIES.items():
        content = JSONCodec().decode(data)

        expected = json.loads(data)[1] if payload is None else payload
        assert content == Content("note", expected, {}), case
        # A handler must be able to republish any payload that it receives.
        assert JSONCodec().decode(JSONCodec().encode(*content)) == content, case


def test_hostile_json_is_dead_lettered(harness: WorkerHarness) -> None:
    harness.configure(ON_EXHAUSTED="dead_letter")
    transport = get_transport(harness.queue)
    unusual = [data for data, _ in UNUSUAL_BODIES.values()]
    for number, data in enumerate([*INVALID_BODIES.values(), *unusual]):
        transport.publish(f"group-{number}", data)
        harness.publish("note", f"group-{number}", n="good")
    worker = harness.start_worker("--concurrency", 2, "--batch", 10)

    ended = harness.wait_for_ended(len(INVALID_BODIES) + 2 * len(unusual))
    harness.wait_until_drained()

    assert sum(trace.n == "good" for trace in ended) == len(INVALID_BODIES) + len(unusual)
    assert [letter["reason"] for letter in harness.dead_letters()] == ["corrupt"] * len(
        INVALID_BODIES
    )
    assert len(harness.wait_for_processes()) == 1
    worker.signal()
    assert worker.wait() == 0


def test_cli_displays_hostile_json_safely(helper: QueueHelper) -> None:
    deep = body("[" * 700 + "]" * 700)
    bodies = [*INVALID_BODIES.values(), *(data for data, _ in UNUSUAL_BODIES.values()), deep]
    for data in bodies:
        helper.transport.publish("dead", data)
        helper.transport.settle(Settlement.dead(helper.claim(), "why"))
    for data in bodies:
        helper.transport.publish("g", data)

    for command in (["peek", "g", "--payloads"], ["dead"]):
        for flags in ([], ["--json"]):
            result = run_cli(*command, *flags, "--limit", 200)

            assert result.code == 0, command
            assert all(line.isprintable() for line in result.stdout.split("\n")), command

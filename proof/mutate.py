"""Run mutation tests and list the surviving mutants.

A mutant has one change in a Lua or Python file: a deleted statement, a negated comparison or an
incremented integer. The same code and seed give the same sample. Each mutant is applied to a copy
of the checkout, where the tests should fail. A survivor indicates a missing test, unnecessary code
or an equivalent mutant.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from importlib.util import cache_from_source
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import NamedTuple

from lupa.lua51 import LuaError, LuaRuntime

PYTEST = "-m pytest -x -q --no-header -p no:randomly -p no:cacheprovider"
NO_TESTS_EXIT_CODE = 5
NO_TESTS = "No tests were selected"
NOT_COPIED = shutil.ignore_patterns(".*", "__pycache__", "build", "dist", "*.sqlite3")
# The timeout for a mutant is a multiple of the baseline duration plus a margin.
TIMEOUT_FACTOR, TIMEOUT_MARGIN_SECONDS = 5, 60

NEGATED = {
    "==": "~=", "~=": "==", "<": ">=", ">=": "<", ">": "<=", "<=": ">",
    "!=": "==", "is": "is not", "is not": "is", "in": "not in", "not in": "in",
}  # fmt: skip
PYTHON_OPERATORS = {
    ast.Eq: "==", ast.NotEq: "!=", ast.Lt: "<", ast.GtE: ">=", ast.Gt: ">", ast.LtE: "<=",
    ast.Is: "is", ast.IsNot: "is not", ast.In: "in", ast.NotIn: "not in",
}  # fmt: skip
DELETABLE = ast.Assign | ast.AugAssign | ast.Delete | ast.Raise
LOGGING = re.compile(r"(log|logger|stdout|stderr)\.|self\.std")

LUA_TEXT = re.compile(r'--[^\n]*|"(?:\\.|[^"\\\n])*"|\'(?:\\.|[^\'\\\n])*\'')
LUA_STATEMENT = re.compile(
    r"^[ \t]*(?!(?:local|return|break|end|else|elseif|if|for|while|repeat|until|function|do)\b)"
    r"[A-Za-z_][^\n]*$",
    re.MULTILINE,
)
LUA_COMPARISON = re.compile(r"[=~<>]=|[<>]")
LUA_NUMBER = re.compile(r"(?<![\w.%])\d+(?![\w.])")
# Incrementing a duration or a number in an error message has no testable effect.
UNTESTABLE_NUMBER = re.compile(
    rb"seconds|timeout|interval|_ms\b|_us\b|error\(|error_reply", re.IGNORECASE
)


class Mutant(NamedTuple):
    """A replacement for a byte range of a file."""

    path: str
    start: int
    end: int
    replacement: str

    def apply(self, source: bytes) -> bytes:
        """Return the mutated source."""
        return source[: self.start] + self.replacement.encode() + source[self.end :]

    def describe(self, source: bytes) -> str:
        """Describe the mutant with its location, source line and change."""
        line = source.count(b"\n", 0, self.start) + 1
        text = source.splitlines()[line - 1].decode().strip()
        is_dropped = self.replacement in ("", "pass")
        change = (
            "dropped"
            if is_dropped
            else f"{source[self.start : self.end].decode()} → {self.replacement}"
        )
        return f"{self.path}:{line}  {text[:80]}  [{change}]"


# Generating mutants --------------------------------------------------------------------------


def generate_mutants(path: str, source: bytes) -> Iterator[Mutant]:
    """Yield every mutant of a file, including those that don't compile."""
    for start, end, replacement in (_mutate_lua if path.endswith(".lua") else _mutate_python)(
        source
    ):
        line = source[source.rfind(b"\n", 0, start) + 1 : source.find(b"\n", end)]
        if not (replacement.isdigit() and UNTESTABLE_NUMBER.search(line)):
            yield Mutant(path, start, end, replacement)


def _mutate_lua(source: bytes) -> Iterator[tuple[int, int, str]]:
    # Mask strings and comments. Decoding as Latin-1 preserves byte offsets.
    code = LUA_TEXT.sub(lambda text: '"' * len(text[0]), source.decode("latin-1"))
    for match in LUA_STATEMENT.finditer(code):
        yield match.start(), match.end(), ""
    for match in LUA_COMPARISON.finditer(code):
        yield match.start(), match.end(), NEGATED[match[0]]
    for match in LUA_NUMBER.finditer(code):
        yield match.start(), match.end(), str(int(match[0]) + 1)


def _mutate_python(source: bytes) -> Iterator[tuple[int, int, str]]:
    starts = [0]
    for line in source.splitlines(keepends=True):
        starts.append(starts[-1] + len(line))

    def span(node: ast.expr | ast.stmt) -> tuple[int, int]:
        last, column = node.end_lineno or node.lineno, node.end_col_offset or 0
        return starts[node.lineno - 1] + node.col_offset, starts[last - 1] + column

    for node in _walk_mutable(ast.parse(source)):
        if isinstance(node, DELETABLE | ast.Expr):
            yield *span(node), "pass"
        elif isinstance(node, ast.Compare) and len(node.ops) == 1:
            operator = PYTHON_OPERATORS[type(node.ops[0])]
            start, end = span(node.left)[1], span(node.comparators[0])[0]
            offset = source.find(operator.encode(), start, end)
            yield offset, offset + len(operator), "!=" if operator == "==" else NEGATED[operator]
        elif isinstance(node, ast.Constant) and type(node.value) is int:
            yield *span(node), str(node.value + 1)


def _walk_mutable(node: ast.AST, *, in_function: bool = False) -> Iterator[ast.AST]:
    """Yield the nodes that are worth mutating.

    Annotations, error messages, log calls and docstrings are skipped. Module-level and class-level
    statements are never deleted, because that would just break imports.
    """
    for name, part in ast.iter_fields(node):
        for child in part if isinstance(part, list) else [part]:
            is_text = isinstance(child, ast.JoinedStr) or isinstance(node, ast.Raise)
            if not isinstance(child, ast.AST) or is_text or name in ("annotation", "returns"):
                continue
            if isinstance(child, ast.Expr):
                statement = ast.unparse(child)
                if isinstance(child.value, ast.Constant) or LOGGING.match(statement):
                    continue
            if in_function or not isinstance(child, DELETABLE | ast.Expr):
                yield child
            is_function = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
            yield from _walk_mutable(child, in_function=in_function or is_function)


def _compiles(path: str, source: bytes) -> bool:
    try:
        if path.endswith(".lua"):
            LuaRuntime(encoding="latin-1").compile(source.decode("latin-1"))
        else:
            compile(source, path, "exec")
    except (LuaError, SyntaxError):
        return False
    return True


def sample(root: Path, seed: int, count: int, within: Iterable[str]) -> list[Mutant]:
    """Sample mutants from the given paths, alternating between Lua and Python."""
    rng, by_language = random.Random(seed), list[Iterator[Mutant]]()  # noqa: S311
    paths = sorted({path for name in within for path in [root / name, *(root / name).rglob("*")]})
    for suffix in (".lua", ".py"):
        sources = {
            str(path.relative_to(root)): path.read_bytes()
            for path in paths
            if path.suffix == suffix
        }
        mutants = [
            mutant for path, source in sources.items() for mutant in generate_mutants(path, source)
        ]
        rng.shuffle(mutants)
        by_language.append(_filter_compiling(mutants, sources))
    return list(islice(filter(None, chain.from_iterable(zip_longest(*by_language))), count))


def _filter_compiling(mutants: Sequence[Mutant], sources: dict[str, bytes]) -> Iterator[Mutant]:
    for mutant in mutants:
        if _compiles(mutant.path, mutant.apply(sources[mutant.path])):
            yield mutant


# Running the tests ---------------------------------------------------------------------------


def copy_checkout(root: Path, folder: Path) -> Path:
    """Copy a checkout's sources into a folder, and return the copy."""
    return shutil.copytree(root, folder / "copy", ignore=NOT_COPIED)


@contextlib.contextmanager
def rewrite(path: Path, source: bytes) -> Iterator[None]:
    """Replace a source file for the duration of the block."""
    # Python would use the cached code if the size and the second of the change were the same.
    cache = Path(cache_from_source(str(path)))
    original = path.read_bytes()
    cache.unlink(missing_ok=True)
    path.write_bytes(source)
    try:
        yield
    finally:
        cache.unlink(missing_ok=True)
        path.write_bytes(original)


def run_tests(
    copy: Path,
    command: Sequence[str],
    seconds: float | None = None,
    *,
    writes_bytecode: bool = False,
) -> str:
    """Run the tests in a copy of the checkout. Return the first failure, or an empty string."""
    process = subprocess.Popen(
        [sys.executable, *command],
        cwd=copy,
        # The copy must take precedence over the installed package.
        env={
            **os.environ,
            "PYTHONDONTWRITEBYTECODE": "" if writes_bytecode else "1",
            "PYTHONPATH": str(copy),
        },
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",  # Test output may not be valid UTF-8.
        start_new_session=True,
    )
    try:
        output, _ = process.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        return f"timed out after {seconds:.0f} s"
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.communicate()
    failed = re.search(r"^(?:FAILED|ERROR) (.+?)(?: - .*)?$", output, re.MULTILINE)
    if process.returncode == 0:
        return ""
    if process.returncode == NO_TESTS_EXIT_CODE:
        return NO_TESTS
    return failed[1] if failed else output.strip().rpartition("\n")[2] or "no output"


def survives(mutant: Mutant, copy: Path, command: Sequence[str], seconds: float) -> bool:
    """Run the tests with a mutant, print the result, and return whether they passed."""
    path = copy / mutant.path
    source = path.read_bytes()
    with rewrite(path, mutant.apply(source)):
        failure = run_tests(copy, command, seconds)
    result = f"killed    {mutant.describe(source)}  ({failure})"
    print(result if failure else f"SURVIVED  {mutant.describe(source)}", flush=True)
    return not failure


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the result for each mutant. Survivors don't affect the exit code."""
    parser = argparse.ArgumentParser(prog="python -m proof.mutate", description=__doc__)
    parser.add_argument("--count", type=int, default=20, help="number of mutants (default: 20)")
    parser.add_argument("--seed", type=int, default=1, help="random seed (default: 1)")
    parser.add_argument("--within", nargs="+", default=["groupqueue"], help="paths to mutate")
    parser.add_argument(
        "--tests",
        action="append",
        help="arguments to pass to pytest; if repeated, the next tests only get the survivors",
    )
    options = parser.parse_args(arguments)
    root = Path.cwd()
    mutants = survivors = sample(root, options.seed, options.count, options.within)
    has_tests = False
    with tempfile.TemporaryDirectory() as folder:
        copy = copy_checkout(root, Path(folder))
        for selection in options.tests or [""]:
            if not survivors:
                break
            if selection:
                print(f"Testing {len(survivors)} mutants with: {selection}", flush=True)
            command = shlex.split(f"{PYTEST} {selection}")
            started = time.monotonic()
            failure = run_tests(copy, command, writes_bytecode=True)
            if failure == NO_TESTS:  # A package may have tests in only one tier.
                print(NO_TESTS)
                continue
            has_tests = True
            if failure:
                print(f"The tests fail without any mutant: {failure}")
                return 1
            seconds = TIMEOUT_MARGIN_SECONDS + TIMEOUT_FACTOR * (time.monotonic() - started)
            survivors = [mutant for mutant in survivors if survives(mutant, copy, command, seconds)]
            print(f"{len(mutants) - len(survivors)} of {len(mutants)} mutants were killed")
    if not mutants:
        print("There is nothing to mutate")
    return 0 if has_tests else 1


if __name__ == "__main__":
    sys.exit(main())

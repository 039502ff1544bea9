"""Check links, and compare the reference tables with the code."""

from __future__ import annotations

import ast
import inspect
import itertools
import re

import pytest
from django.dispatch import Signal

from benchmarks import performance
from groupqueue import checks, conf, signals
from groupqueue.conf.presets import PRESETS
from tests.markdown import DOCS, PAGES, ROOT, anchors, blocks, coded, links, rows
from tests.worker.fork_server import run_python

SETTINGS = DOCS / "reference/settings.md"
PACKAGE = ROOT / "groupqueue"


def test_links_resolve():
    for page in PAGES:
        for link in links(page):
            if re.match(r"https?://", link):
                continue
            name, _, anchor = link.partition("#")
            target = (page.parent / name).resolve() if name else page
            assert target.exists(), f"{page.name}: {link} does not exist"
            assert not anchor or anchor in anchors(target), f"{page.name}: {link} has a bad anchor"


@pytest.mark.long
def test_generated_pages_are_current():
    result = run_python("scripts/reference.py", "--check", cwd=ROOT)

    assert result.returncode == 0, result.stderr


def test_python_examples_compile():
    for page in PAGES:
        for number, block in enumerate(blocks(page.read_text(), "python"), 1):
            compile(block.text, f"{page.name}, example {number}", "exec")


def test_settings_and_defaults_are_documented():
    table = {coded(key)[0]: default for key, default, _ in rows(SETTINGS, "Queue settings")}

    assert list(table) == list(conf.schema.KEYS)
    for key, default in table.items():
        if conf.KEYS[key].default is conf.KEYS["CONNECTION"].default:
            assert default == "required"
        else:
            assert ast.literal_eval(coded(default)[0]) == conf.KEYS[key].default, key


def test_preset_is_documented():
    table = rows(SETTINGS, "The production preset")
    values = {coded(key)[0]: ast.literal_eval(coded(value)[0]) for key, value, _ in table}
    defaults = rows(SETTINGS, "Queue settings")

    assert values == PRESETS["production"]
    assert {coded(key)[0] for key, default, _ in defaults if "†" in default} == set(values)


def test_readme_has_the_measurements_of_the_performance_page():
    table = performance.summarize(performance.PAGE.read_text())

    assert table in performance.README.read_text()
    assert "|  |" not in table


def test_log_actions_are_documented():
    table = rows(DOCS / "reference/log-actions.md", "Actions")
    documented = [name for names, _ in table for name in coded(names)]
    sources = [path.read_text() for path in PACKAGE.rglob("*.py")]
    logging_code = "\n".join(source for source in sources if "extra=" in source)
    # An action is a dict value, or the first argument of a function that builds the log fields.
    logged = re.findall(r'(?:"action": |_fields\(\s*|_log_exhausted\(\s*)"(\w+)"', logging_code)

    assert sorted(documented) == sorted(set(logged))


def test_every_page_is_in_the_index():
    index = DOCS / "index.md"

    assert {DOCS / link for link in links(index)} == set(DOCS.rglob("*.md")) - {index}


def test_signals_and_arguments_are_documented():
    table = {
        coded(name)[0]: set(coded(arguments))
        for name, arguments, _ in rows(DOCS / "reference/signals.md", "Available signals")
    }

    assert table == _declared_signals()


def test_system_check_ids_are_documented():
    source = inspect.getsource(checks) + (PACKAGE / "tasks/checks.py").read_text()
    source += (PACKAGE / "transport/diagnostics/preflight.py").read_text()
    declared = set(re.findall(r"\b[EW]\d{3}\b", source))
    table = [coded(identifier)[0] for identifier, _ in rows(DOCS / "reference/checks.md", "Checks")]

    assert len(table) == len(set(table))
    assert set(table) == {f"{checks.TAG}.{identifier}" for identifier in declared}


def test_acl_rule_matches_commands():
    [recipe] = [
        block.text for block in blocks((DOCS / "operations/security.md").read_text(), "text")
    ]
    allowed = set(re.findall(r"\+([a-z]\w*)", recipe))
    lua = "\n".join(path.read_text() for path in (PACKAGE / "lua").rglob("*.lua"))
    # Command names appear as call arguments, table values and lookup defaults.
    called = set(re.findall(r'(?:call\(|read\(|(?<!status)\s= |\] or )"([A-Z]{3,})"', lua))

    assert allowed == {command.lower() for command in called} | {"eval", "evalsha", "blpop", "info"}


def _declared_signals() -> dict[str, set[str]]:
    """Return the arguments of each signal, parsed from its docstring."""
    docstrings: dict[str, str] = {}
    body = ast.parse(inspect.getsource(signals)).body
    for declaration, docstring in itertools.pairwise(body):
        if isinstance(declaration, ast.Assign) and isinstance(docstring, ast.Expr):
            [name] = [target.id for target in declaration.targets if isinstance(target, ast.Name)]
            if isinstance(getattr(signals, name), Signal):
                docstrings[name] = str(ast.literal_eval(docstring.value))
    for name, text in docstrings.items():
        if reference := re.search(r"same arguments as `(\w+)`", text):
            docstrings[name] = docstrings[reference[1]]
    return {
        name: set(re.findall(r"^    (\w+) \(", text, re.MULTILINE))
        for name, text in docstrings.items()
    }

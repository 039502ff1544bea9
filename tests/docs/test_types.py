"""Type-check the manual's examples with mypy and django-stubs."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.markdown import DOCS, README, ROOT, blocks

PAGES = [README, DOCS / "tutorial.md", *DOCS.glob("how-to/*.md"), *DOCS.glob("recipes/*.md")]
PAGES += [DOCS / "reference/concurrency.md", DOCS / "reference/scheduling.md"]
PAGES.remove(DOCS / "recipes/tenants.md")  # django-tenants adds untyped attributes to connections.
# The examples use the project's own models and functions without defining them, and a page may
# show several versions of one function.
CONFIG = f"""
[mypy]
mypy_path = {ROOT}
check_untyped_defs = true
follow_imports = silent
ignore_missing_imports = true
disable_error_code = name-defined, no-redef, used-before-def, var-annotated, import-untyped
"""
ANY_ATTRIBUTE = "import typing\ndef __getattr__(name: str) -> typing.Any: ...\n"


def write_examples(page: Path, directory: Path) -> None:
    """Write a page's examples to a package of their own, after those of the README."""
    package = re.sub(r"\W", "_", f"page_{page.relative_to(ROOT).with_suffix('')}".lower())
    examples = blocks(page.read_text("utf-8"), "python")
    if page == DOCS / "how-to/tasks.md":  # It uses the tutorial's tasks.
        examples = [*blocks((DOCS / "tutorial.md").read_text("utf-8"), "python"), *examples]
    if page != README:
        readme_files = [block for block in blocks(README.read_text("utf-8")) if block.path]
        examples = [*readme_files, *examples]
    sources: dict[str, str] = {}
    for number, example in enumerate(examples):
        # A fragment uses the page's tasks. If it imports them, it needs a module of its own.
        imports_tasks = "from shop.tasks import" in example.text
        path = example.path or (f"shop/shell_{number}.py" if imports_tasks else "shop/tasks.py")
        is_new_file = example.path and not example.is_appended
        sources[path] = ("" if is_new_file else sources.get(path, "")) + example.text

    apps = "|".join({path.partition("/")[0] for path in sources})
    for path, source in sources.items():
        if "settings" not in path:
            file = directory / package / path
            file.parent.mkdir(parents=True, exist_ok=True)
            # An example may import other modules of its app.
            (file.parent / "__init__.py").write_text(ANY_ATTRIBUTE)
            file.write_text(re.sub(rf"\bfrom ({apps})\b", rf"from {package}.\1", source), "utf-8")
    (directory / package / "__init__.py").touch()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_examples_pass_mypy(tmp_path: Path) -> None:
    pytest.importorskip("mypy")  # Only the development environment has it.
    for page in PAGES:
        write_examples(page, tmp_path)
    (tmp_path / "mypy.ini").write_text(CONFIG)
    # This shows that the tasks' types are known.
    (tmp_path / "control.py").write_text(
        "from typing import assert_type\n"
        "from page_docs_how_to_tasks.shop.tasks import refund\n"
        "assert_type(refund.apply(17, cents=250).errors[-1].message, str)\n"
    )

    command = [sys.executable, "-m", "mypy", "."]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr

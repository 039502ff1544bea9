"""Check that constraints.txt agrees with pyproject.toml. `make constraints` updates it."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

REPOSITORY = Path(__file__).parents[1]
PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
PYTHON_VERSIONS = [
    classifier.rpartition(" ")[2]
    for classifier in PROJECT["classifiers"]
    if classifier.startswith("Programming Language :: Python :: 3.")
]


def parse_requirements(lines: Iterable[str], python: str) -> list[Requirement]:
    """Return the requirements that apply to a version of Python."""
    environment = {"python_version": python, "python_full_version": f"{python}.0"}
    requirements = [Requirement(line) for line in lines if not line.startswith("#")]
    return [item for item in requirements if not item.marker or item.marker.evaluate(environment)]


@pytest.mark.parametrize("python", PYTHON_VERSIONS)
def test_every_dependency_is_pinned_to_an_allowed_version(python: str) -> None:
    pins = parse_requirements((REPOSITORY / "constraints.txt").read_text().splitlines(), python)
    versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in pins}
    dependencies = list(PROJECT["dependencies"])
    for extra in PROJECT["optional-dependencies"].values():
        dependencies += extra

    for requirement in parse_requirements(dependencies, python):
        name = canonicalize_name(requirement.name)
        if name != "groupqueue":
            assert name in versions
            assert versions[name] in requirement.specifier, name

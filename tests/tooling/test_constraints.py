"""Check that constraints.txt agrees with pyproject.toml. `make constraints` updates it."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

REPOSITORY = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
PYTHON_VERSIONS = [
    classifier.rpartition(" ")[2]
    for classifier in PROJECT["classifiers"]
    if classifier.startswith("Programming Language :: Python :: 3.")
]
SYSTEMS = {
    "Linux": {"sys_platform": "linux", "platform_machine": "x86_64"},
    "Intel Mac": {"sys_platform": "darwin", "platform_machine": "x86_64"},
    "Windows": {"sys_platform": "win32", "platform_machine": "AMD64"},
}


def parse_requirements(lines: Iterable[str], python: str, system: str) -> list[Requirement]:
    """Return the requirements that apply to a version of Python on a system."""
    environment = {"python_version": python, "python_full_version": f"{python}.0"} | SYSTEMS[system]
    requirements = [Requirement(line) for line in lines if not line.startswith("#")]
    return [item for item in requirements if not item.marker or item.marker.evaluate(environment)]


def read_pins(python: str, system: str) -> dict[str, str]:
    lines = (REPOSITORY / "constraints.txt").read_text().splitlines()
    pins = parse_requirements(lines, python, system)
    return {pin.name: str(pin.specifier).removeprefix("==") for pin in pins}


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("python", PYTHON_VERSIONS)
def test_every_dependency_is_pinned_to_an_allowed_version(python: str, system: str) -> None:
    versions = read_pins(python, system)
    dependencies = list(PROJECT["dependencies"])
    for extra in PROJECT["optional-dependencies"].values():
        dependencies += extra
    for group in PYPROJECT["dependency-groups"].values():
        dependencies += [line for line in group if isinstance(line, str)]

    for requirement in parse_requirements(dependencies, python, system):
        name = canonicalize_name(requirement.name)
        if name != "groupqueue":
            assert name in versions
            assert versions[name] in requirement.specifier, name


def test_only_intel_macs_keep_the_last_cryptography_with_a_wheel_for_them() -> None:
    python = PYTHON_VERSIONS[0]

    assert Version(read_pins(python, "Intel Mac")["cryptography"]).major == 48
    assert Version(read_pins(python, "Linux")["cryptography"]).major > 48


@pytest.mark.parametrize(("python", "has_wheel"), [("3.11", True), ("3.14", True), ("3.15", False)])
def test_embedded_extra_only_installs_lupa_from_a_wheel(python: str, *, has_wheel: bool) -> None:
    requirements = parse_requirements(
        PROJECT["optional-dependencies"]["embedded"], python, "Windows"
    )

    assert ("lupa" in {requirement.name for requirement in requirements}) is has_wheel

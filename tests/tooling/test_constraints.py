"""Check that constraints.txt agrees with pyproject.toml. `make constraints` updates it."""

from __future__ import annotations

import functools
import re
import tomllib
from collections.abc import Iterable
from importlib import metadata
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
    "Linux": {"sys_platform": "linux", "platform_system": "Linux", "platform_machine": "x86_64"},
    "Intel Mac": {
        "sys_platform": "darwin",
        "platform_system": "Darwin",
        "platform_machine": "x86_64",
    },
    "Mac": {"sys_platform": "darwin", "platform_system": "Darwin", "platform_machine": "arm64"},
    "Windows": {"sys_platform": "win32", "platform_system": "Windows", "platform_machine": "AMD64"},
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


@pytest.mark.parametrize("python", PYTHON_VERSIONS)
def test_embedded_extra_installs_lupa_on_windows(python: str) -> None:
    requirements = parse_requirements(
        PROJECT["optional-dependencies"]["embedded"], python, "Windows"
    )

    assert "lupa" in {requirement.name for requirement in requirements}


def find_installed(system: str) -> set[str]:
    """Return the distributions that `make test` installs on a system, with their dependencies."""
    [extras] = re.findall(r"'\.\[(.*)\]' --group \$\*", (REPOSITORY / "Makefile").read_text())
    lines = [f"groupqueue[{extras}]", *PYPROJECT["dependency-groups"]["test"]]
    pending = [(line, "") for line in lines]
    seen: set[tuple[str, str]] = set()
    while pending:
        line, parent_extra = pending.pop()
        item = Requirement(line)
        if item.marker and not item.marker.evaluate(SYSTEMS[system] | {"extra": parent_extra}):
            continue
        name = canonicalize_name(item.name)
        for extra in {"", *item.extras}:
            if (name, extra) not in seen:
                seen.add((name, extra))
                pending += [(dependency, extra) for dependency in read_dependencies(name)]
    return {name for name, _extra in seen}


@functools.cache
def read_dependencies(name: str) -> list[str]:
    try:
        return metadata.requires(name) or []
    except metadata.PackageNotFoundError:  # It is only installed on another system.
        return []


def test_every_system_gets_the_packages_that_collecting_the_tests_imports() -> None:
    distributions = metadata.packages_distributions()
    installed = {system: find_installed(system) for system in SYSTEMS}
    missing = set()
    for folder in ("benchmarks", "demo", "groupqueue", "proof", "scripts", "support", "tests"):
        for path in (REPOSITORY / folder).rglob("*.py"):
            source = path.read_text(encoding="utf-8")
            for module in set(re.findall(r"\n(?:from|import) (\w+)", source)):
                # Other groups' packages are only imported by code that `make test` doesn't collect.
                names = set(map(canonicalize_name, distributions.get(module, ())))
                lacking = [system for system in SYSTEMS if not names & installed[system]]
                if len(lacking) < len(SYSTEMS):
                    missing |= {f"{path.name} needs {module} on {system}" for system in lacking}

    assert not missing

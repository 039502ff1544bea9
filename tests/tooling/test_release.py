"""Tests for the checks and metadata of `make release`, which itself runs weekly."""

from __future__ import annotations

import re
import shutil
import tomllib
import zipfile
from pathlib import Path

import pytest
import yaml

import groupqueue
from scripts.release import ReleaseError
from scripts.release.metadata import Addresses, check_versions, prepare_for_index
from scripts.release.trial import check_files, get_blocks
from tests.markdown import README, ROOT, links

VERSION = groupqueue.__version__
TAG = f"v{VERSION}"
REPOSITORY = "https://example.com/owner/name"

pytestmark = pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this isn't a Git checkout")


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """A copy of the files that a release reads."""
    (tmp_path / "groupqueue").mkdir()
    (tmp_path / "docs").symlink_to(ROOT / "docs")
    names = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "LICENSE", "pyproject.toml"]
    for name in [*names, "groupqueue/__init__.py"]:
        shutil.copy(ROOT / name, tmp_path / name)
    return tmp_path


def replace(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert old in text
    path.write_text(text.replace(old, new, 1))


def read_project(source: Path) -> dict:
    return tomllib.loads((source / "pyproject.toml").read_text())["project"]


def test_versions_agree() -> None:
    assert check_versions(ROOT, "") == VERSION


@pytest.mark.parametrize("tag", [VERSION, "v9.9.9", f"{TAG}rc1"])
def test_tag_must_name_the_version(source: Path, tag: str) -> None:
    with pytest.raises(ReleaseError, match=f"needs the tag {TAG}"):
        check_versions(source, tag)


@pytest.mark.parametrize(
    ("name", "text"), [("groupqueue/__init__.py", f'"{VERSION}'), ("CHANGELOG.md", f"## {VERSION}")]
)
def test_file_with_another_version_is_named(source: Path, name: str, text: str) -> None:
    replace(source / name, text, f"{text}.1")

    with pytest.raises(ReleaseError, match=name):
        check_versions(source, "")


def test_only_a_rehearsal_allows_unreleased_changes(source: Path) -> None:
    changelog = source / "CHANGELOG.md"
    changelog.write_text(f"# Changelog\n\n## {VERSION}\n")
    assert check_versions(source, TAG) == VERSION

    changelog.write_text(f"# Changelog\n\n## Unreleased\n\n## {VERSION}\n")
    assert check_versions(source, "") == VERSION
    with pytest.raises(ReleaseError, match="CHANGELOG"):
        check_versions(source, TAG)


@pytest.mark.parametrize("ending", ["", "/", ".git"])
def test_links_lead_to_the_tagged_files(source: Path, ending: str) -> None:
    readme = prepare_for_index(source, Addresses(REPOSITORY + ending, TAG))

    project = read_project(source)
    targets = list(links(source / project["readme"]))
    assert [target for target in targets if not target.startswith("https://")] == []
    assert f"{REPOSITORY}/blob/{TAG}/docs/index.md#start-here" in targets
    assert f"{REPOSITORY}/raw/{TAG}/docs/images/admin-group.png" in targets
    assert project["urls"] == {
        "Documentation": f"{REPOSITORY}/blob/{TAG}/docs/index.md",
        "Changelog": f"{REPOSITORY}/blob/{TAG}/CHANGELOG.md",
        "Source": REPOSITORY,
        "Issues": f"{REPOSITORY}/issues",
    }
    assert get_blocks(readme, "python") == get_blocks(README.read_text(), "python")
    assert 'pip install "groupqueue[' in readme


def test_hosted_manual_is_the_documentation(source: Path) -> None:
    prepare_for_index(source, Addresses(REPOSITORY, TAG, "https://example.com/manual/"))

    assert read_project(source)["urls"]["Documentation"] == "https://example.com/manual/"


def test_no_address_is_invented(source: Path) -> None:
    prepare_for_index(source, Addresses("", "0123abc"))

    project = read_project(source)
    assert project["urls"] == {}
    assert set(links(source / project["readme"])) == {
        target for target in links(README) if "://" in target
    }


@pytest.mark.parametrize(
    "address", ["owner/name", "git@example.com:owner/name.git", "https://me:token@example.com/a"]
)
def test_repository_must_be_a_public_address(address: str) -> None:
    with pytest.raises(ReleaseError, match="REPOSITORY must be an https://"):
        Addresses(address, TAG)


@pytest.mark.parametrize(
    ("line", "error"),
    [("It's not on PyPI.", "would be wrong"), ("[Guide](docs/gone.md)", "docs/gone.md")],
)
def test_readme_that_would_mislead_is_refused(source: Path, line: str, error: str) -> None:
    replace(source / "README.md", "# groupqueue\n", f"# groupqueue\n\n{line}\n")

    with pytest.raises(ReleaseError, match=error):
        prepare_for_index(source, Addresses(REPOSITORY, TAG))


def test_wheel_must_have_every_file_of_the_package(source: Path) -> None:
    wheel = source / "groupqueue.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("groupqueue/__init__.py", "")
        archive.writestr(f"groupqueue-{VERSION}.dist-info/METADATA", "")
    check_files(wheel, source)

    (source / "groupqueue/claim.lua").touch()
    with pytest.raises(ReleaseError, match=re.escape("groupqueue/claim.lua")):
        check_files(wheel, source)


def test_extras_are_those_that_the_manual_lists() -> None:
    manual = (ROOT / "docs/operations/deployment.md").read_text()

    extras = read_project(ROOT)["optional-dependencies"]

    assert [extra for extra in extras if f"`{extra}`" not in manual] == []


@pytest.mark.parametrize(("workflow", "job"), [("release", "build"), ("weekly", "release")])
def test_workflow_gives_the_target_its_repository(workflow: str, job: str) -> None:
    jobs = yaml.safe_load((ROOT / f".github/workflows/{workflow}.yml").read_text())["jobs"]

    [step] = [step for step in jobs[job]["steps"] if step.get("run") == "make release"]

    assert step["env"]["REPOSITORY"] == "${{ github.server_url }}/${{ github.repository }}"
    assert ("TAG" in step["env"]) is (workflow == "release")

"""A release's version, and the description and links that a package index shows for it."""

from __future__ import annotations

import json
import re
import tomllib
from dataclasses import dataclass
from pathlib import Path

from scripts.release import ReleaseError

INDEX_README = "README.index.md"
# Code matches first, so that the brackets in it are left alone.
CODE_OR_LINK = re.compile(
    r"^```.*?^```$|`[^`]*`|(?P<image>!?)\[(?P<label>[^\]]+)\]\((?P<target>[^)\s]+)\)",
    re.MULTILINE | re.DOTALL,
)
# What the README says only because a reader of the repository may have nothing but a clone.
INDEX_WORDING = {
    re.escape("install your clone (groupqueue isn't on PyPI yet)"): "install groupqueue",
    re.escape('pip install "../groupqueue['): 'pip install "groupqueue[',
    r"(?ms)^## Installing from git\n.*?(?=^## )": "",
}


@dataclass(frozen=True)
class Addresses:
    """Where a release's links lead.

    Attributes:
        repository: The repository's address on GitHub, or "" if it's unknown.
        revision: The tag or commit that is built.
        manual: The hosted manual's address, or "" to link to the repository's copy.
    """

    repository: str
    revision: str
    manual: str = ""

    def __post_init__(self) -> None:
        for name, address in (("REPOSITORY", self.repository), ("MANUAL", self.manual)):
            if address and not re.fullmatch(r"https://[^\s()@]+", address):
                raise ReleaseError(f"{name} must be an https:// address without a login.")

    @property
    def home(self) -> str:
        return self.repository.rstrip("/").removesuffix(".git")

    def locate(self, path: str, *, is_image: bool = False) -> str:
        """Return the address of a file in the repository."""
        return f"{self.home}/{'raw' if is_image else 'blob'}/{self.revision}/{path}"

    def get_project_urls(self) -> dict[str, str]:
        urls = {"Documentation": self.manual} if self.manual else {}
        if not self.repository:
            return urls
        return {
            "Documentation": self.locate("docs/index.md"),
            "Changelog": self.locate("CHANGELOG.md"),
            "Source": self.home,
            "Issues": f"{self.home}/issues",
        } | urls


def check_versions(source: Path, tag: str) -> str:
    """Return the project's version, if the package, the changelog and any tag agree with it."""
    version: str = tomllib.loads(read(source / "pyproject.toml"))["project"]["version"]
    found = re.findall(r'^__version__ = "(.*)"$', read(source / "groupqueue/__init__.py"), re.M)
    if found != [version]:
        raise ReleaseError(f"groupqueue/__init__.py must have pyproject.toml's version, {version}.")
    if tag and tag != f"v{version}":
        raise ReleaseError(f"The tag is {tag}, but version {version} needs the tag v{version}.")
    entries = re.findall(r"^## (.*)$", read(source / "CHANGELOG.md"), re.MULTILINE)
    if not tag and entries[:1] == ["Unreleased"]:
        del entries[0]
    if entries[:1] != [version]:
        raise ReleaseError(f"The first entry of CHANGELOG.md must be {version}.")
    return version


def prepare_for_index(source: Path, addresses: Addresses) -> str:
    """Give a copy of the repository the README and links for an index. Return that README."""
    readme = read(source / "README.md")
    for pattern, replacement in INDEX_WORDING.items():
        readme = re.sub(pattern, replacement, readme)
    if stale := re.search(r".*(on\s+PyPI|GIT_URL|\./groupqueue).*", readme):
        raise ReleaseError(f"On an index, this line of README.md would be wrong: {stale[0]}")
    readme = CODE_OR_LINK.sub(lambda match: _rewrite_link(match, source, addresses), readme)
    (source / INDEX_README).write_text(readme, "utf-8")

    project = read(source / "pyproject.toml")
    project = project.replace('readme = "README.md"', f'readme = "{INDEX_README}"')
    project += "\n[project.urls]\n"
    for label, address in addresses.get_project_urls().items():
        project += f"{label} = {json.dumps(address)}\n"
    (source / "pyproject.toml").write_text(project, "utf-8")
    return readme


def _rewrite_link(match: re.Match[str], source: Path, addresses: Addresses) -> str:
    image, label, target = match.group("image", "label", "target")
    if target is None or "://" in target:
        return match[0]
    if target.startswith("#"):
        target = f"README.md{target}"
    if not (source / target.partition("#")[0]).exists():
        raise ReleaseError(f"README.md links to {target}, which doesn't exist.")
    if not addresses.repository:
        return "" if image else label
    return f"{image}[{label}]({addresses.locate(target, is_image=bool(image))})"


def read(path: Path) -> str:
    return path.read_text("utf-8")

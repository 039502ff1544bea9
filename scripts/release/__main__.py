"""Build the last commit's sdist and wheel, try them, and put them in dist/."""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from scripts.release import ReleaseError
from scripts.release.metadata import Addresses, check_versions, prepare_for_index
from scripts.release.trial import check_files, run_readme

ROOT = Path(__file__).parents[2]
DIST = ROOT / "dist"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tag", default="", help="the release's tag; empty for a rehearsal")
    parser.add_argument("--repository", default="", help="the repository's address on GitHub")
    parser.add_argument("--manual", default="", help="the address of the hosted manual")
    options = parser.parse_args()
    try:
        with tempfile.TemporaryDirectory() as folder:
            release(Path(folder), options.tag, options.repository, options.manual)
    except (ReleaseError, subprocess.CalledProcessError) as error:
        print(f"Error: {error}", file=sys.stderr)
        return 1
    return 0


def release(folder: Path, tag: str, repository: str, manual: str) -> None:
    # Whatever dist/ has at the end gets uploaded, so a failed run leaves nothing there.
    shutil.rmtree(DIST, ignore_errors=True)
    if tag and not repository:
        raise ReleaseError("A release needs REPOSITORY, the address that its links lead to.")
    addresses = Addresses(repository, tag or run_git("rev-parse", "HEAD"), manual)
    if run_git("status", "--porcelain"):
        print("Leaving out the changes that aren't committed.")

    source, built = folder / "source", folder / "dist"
    run_git("archive", "--prefix=source/", f"--output={folder / 'source.tar'}", "HEAD")
    subprocess.run(["tar", "-xf", "source.tar"], cwd=folder, check=True)  # noqa: S607
    version = check_versions(source, tag)
    readme = prepare_for_index(source, addresses)

    print(f"Building groupqueue {version} ...", flush=True)
    # This builds the wheel from the sdist, and so tests that too.
    run_module("build", "--quiet", "--outdir", built, source)
    run_module("twine", "--no-color", "check", "--strict", *built.iterdir())
    [wheel] = built.glob("*.whl")
    check_files(wheel, source)
    print("Running the README's project from the wheel ...", flush=True)
    run_readme(readme, wheel, folder / "trial")

    shutil.copytree(built, DIST)
    print(*(f"Built {path.relative_to(ROOT)}" for path in sorted(DIST.iterdir())), sep="\n")
    if not repository:
        print("Without REPOSITORY, they have no links to the repository. Don't upload them.")


def run_git(*arguments: str) -> str:
    command = ["git", *arguments]
    return subprocess.check_output(command, cwd=ROOT, text=True).strip()


def run_module(*arguments: str | Path) -> None:
    subprocess.run([sys.executable, "-m", *arguments], check=True)


if __name__ == "__main__":
    sys.exit(main())

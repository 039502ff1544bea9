"""The plans that serve as regression tests."""

from __future__ import annotations

import re
from pathlib import Path

from proof.simulation.steps import InvalidPlan, Plan, parse_plan

FOLDER = Path(__file__).with_name("plans")
WORLDS = Path(__file__).with_name("worlds")


def list_saved_plans() -> list[Path]:
    """Return the files of all saved plans."""
    return sorted(FOLDER.glob("*.plan"))


def find_plan(name: str) -> Path:
    """Return the file of a saved plan or small world, or else take the name for a path."""
    paths = (folder / f"{name}.plan" for folder in (FOLDER, WORLDS))
    return next((path for path in paths if path.is_file()), Path(name))


def to_file_name(label: str) -> str:
    """Return a name for the files of a run, without their suffix."""
    return re.sub(r"[^a-z0-9]+", "-", label.lower()).strip("-")


def read_plan(path: Path) -> Plan:
    """Read a plan's file, or raise InvalidPlan."""
    try:
        return parse_plan(path.read_text())
    except (OSError, UnicodeError, InvalidPlan) as error:
        raise InvalidPlan(f"cannot read the plan {path}: {error}") from None

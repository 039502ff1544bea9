"""The test matrix of Python, Django, server and driver versions.

`make matrix` runs the `suite`, `servers` and `drivers` sessions. `make matrix-corners` runs the
`corners` session, as CI does. `make prereleases` runs `prereleases` and `backport`, and
`make clients` runs `clients`. Arguments after `--` replace the test selection; pass "smoke" for the
selection that `corners` uses on the oldest versions.

GROUPQUEUE_TEST_SERVERS selects the Redis servers (see support/servers.py). Tests start their own
database servers (see tests/worker/databases.py).
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path

import nox

HERE = Path(__file__).parent
# `make matrix` installs these with micromamba, if it is available.
OPTIONAL_PYTHONS = ("3.14", "3.15")
# Django 6 requires Python 3.12.
DJANGO_VERSIONS = {
    "3.11": ["5.2"],
    "3.12": ["5.2", "6.0", "6.1"],
    "3.13": ["5.2", "6.0", "6.1"],
    "3.14": ["5.2", "6.0", "6.1"],
    "3.15": ["6.1"],
}
PYPROJECT = nox.project.load_toml(HERE / "pyproject.toml")
PROJECT = PYPROJECT["project"]
NEWEST_REDIS = HERE / ".venv.redis"
# Packages that are slow to install and that the smoke tests don't need.
NOT_FOR_SMOKE = {"pyuwsgi"}
# A bound that is a prerelease allows prereleases of that package only.
PRERELEASES = ("django>=5.2a1", "redis>=5.0a1")
BACKPORT_PRERELEASES = "django-tasks>=0.12a1"
# The packages whose errors tests/clients provokes. They are unpinned, to notice a change in any.
CLIENTS = (
    "aiohttp",
    "anthropic",
    "azure-storage-blob",
    "boto3",
    "elasticsearch",
    "google-cloud-storage",
    "httpx",
    "httpx2",
    "openai",
    "opensearch-py",
    "pika",
    "pymongo",
    "requests",
    "slack-sdk",
    "stripe",
    "urllib3",
    "valkey",
)

# Use only one process per core, because each repeats the imports and test collection.
XDIST_OPTIONS = (
    f"--numprocesses={os.cpu_count() or 1}",
    "--dist=loadfile",
    "--no-loadscope-reorder",
)
# A dependency may attribute a warning about our call to itself.
ALL_WARNINGS_FAIL = (
    "-pno:tests.dependency_warnings",
    "--ignore=tests/tooling/test_dependency_warnings.py",  # The tests of that plugin
)

# The tests whose results can depend on the version of Python, Django, the driver, the server or an
# extra, plus an end-to-end worker run. Tests of the package's own logic don't belong here.
SMOKE = (
    "tests/admin/test_actions.py",
    "tests/admin/test_dashboard.py",
    "tests/core/test_codec.py",
    "tests/core/test_codec_types.py",
    "tests/core/test_identifiers_and_keys.py",
    "tests/core/test_payload_types.py",
    "tests/core/test_periodic_schedules.py",
    "tests/core/test_transient_errors.py",
    "tests/docs/test_production.py::test_manual_can_be_followed_in_one_project",
    "tests/integrations",
    "tests/management/test_inspection.py",
    "tests/security/test_tls.py",
    "tests/shards/test_resharding.py",
    "tests/tasks/test_argument_types.py",
    "tests/tasks/test_deploys.py",
    "tests/tasks/test_enqueue_many.py",
    "tests/tasks/test_errors.py",
    "tests/tasks/test_exits.py",
    "tests/tasks/test_options.py",
    "tests/tasks/test_pickling.py",
    "tests/tasks/test_ported_tests.py",
    "tests/tasks/test_schedules.py",
    "tests/tasks/test_settings_block.py",
    "tests/tasks/test_stored_errors.py",
    "tests/tasks/test_tasks.py",
    "tests/tasks/test_test_helpers.py",
    # Servers differ in how they count memory.
    "tests/tasks/test_eviction.py",
    "tests/test_checks.py",
    "tests/conf/test_settings.py",
    "tests/handlers/test_handlers.py",
    "tests/test_middleware.py",
    "tests/test_models.py",
    "tests/monitoring/test_monitoring.py",
    "tests/publishing/test_transactions.py",
    "tests/package/test_private_apis.py",
    "tests/publishing/test_publish.py",
    "tests/testing/test_helpers.py",
    "tests/transport/scripts/test_claim.py",
    "tests/transport/test_connections.py",
    "tests/transport/test_error_translation.py",
    "tests/transport/test_lost_replies.py",
    "tests/transport/scripts/test_publish.py",
    "tests/transport/scripts/test_settlements.py",
    "tests/worker/execution/test_context_variables.py::test_messages_in_one_lease_have_separate_contexts",
    "tests/worker/execution/test_database_connections.py::test_dead_connection_is_replaced",
    "tests/worker/execution/test_database_connections.py::test_conn_max_age_is_respected",
    "tests/worker/test_developing.py::test_each_prompt_shows_its_own_variables",
    "tests/worker/test_developing.py::test_prompt_works_with_libedit",
    "tests/worker/test_ordering.py",
)
# CI also runs `make test` on the newest Python and Django. This adds the tests that depend on the
# server, the driver's parser or an extra, and a few slow ones that depend on Python or Django.
NEWEST_SMOKE = (
    "tests/admin/test_actions.py",
    "tests/admin/test_dashboard.py",
    "tests/admin/test_escaping.py::test_server_error_is_escaped",
    "tests/core/test_codec.py",
    "tests/core/test_codec_types.py",
    "tests/docs/test_production.py::test_manual_can_be_followed_in_one_project",
    "tests/integrations/test_sentry.py",
    "tests/tasks/test_eviction.py",
    "tests/transport/scripts/test_claim.py",
    "tests/transport/scripts/test_publish.py",
    "tests/transport/scripts/test_settlements.py",
    "tests/transport/test_error_translation.py",
    "tests/transport/test_lost_replies.py",
    "tests/worker/execution/test_unusual_exceptions.py::test_exception_group_of_a_once_handler_is_not_copied",
    "tests/worker/test_developing.py::test_each_prompt_shows_its_own_variables",
    "tests/worker/test_developing.py::test_prompt_works_with_libedit",
    "tests/worker/test_ordering.py",
)


def add_interpreters_to_path() -> None:
    """Prepend the interpreters that scripts/python finds to PATH, ahead of pyenv's shims."""
    root = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv"))
    directories = [
        *sorted(root.glob("versions/3.*/bin")),
        *sorted(Path.home().glob(".local/share/uv/python/cpython-3.*/bin")),
        *sorted(HERE.glob(".venv.pythons/3.*/bin")),
    ]
    os.environ["PATH"] = os.pathsep.join([*map(str, directories), os.environ.get("PATH", "")])


add_interpreters_to_path()
for version in OPTIONAL_PYTHONS:
    if shutil.which(f"python{version}") is None:
        del DJANGO_VERSIONS[version]
        sys.stderr.write(f"Python {version} was not found; skipping its sessions.\n")
OLDEST = ("3.11", "5.2")
NEWEST = (list(DJANGO_VERSIONS)[-1], "6.1")

nox.options.default_venv_backend = "uv"
nox.options.download_python = "never"
nox.options.envdir = str(HERE / ".venv.nox" / "sessions")
# Any other missing interpreter is an error, so that skipped sessions cannot look like passes.
nox.options.error_on_missing_interpreters = True
nox.options.reuse_venv = "yes"
nox.options.sessions = ["suite", "servers", "drivers"]


def matrix_entry(pair: tuple[str, str], *extra: str) -> nox.param:
    """Return the session parameters for a pair of Python and Django versions."""
    python, django = pair
    return nox.param(*pair, *extra, id="-".join([f"py{python}", f"django{django}", *extra]))


PAIRS = [
    matrix_entry((python, django))
    for python, versions in DJANGO_VERSIONS.items()
    for django in versions
]


@nox.session
@nox.parametrize(["python", "django"], PAIRS)
def suite(session: nox.Session, django: str) -> None:
    """Test every Python and Django combination with Valkey and the newest redis-py."""
    run(session, django=django)


@nox.session
@nox.parametrize(
    ["python", "django", "server"],
    [
        matrix_entry(OLDEST, "redis"),
        matrix_entry(NEWEST, "redis"),
        matrix_entry(NEWEST, "redis-newest"),
    ],
)
def servers(session: nox.Session, django: str, server: str) -> None:
    """Test the versions of Redis. `suite` already covers Valkey."""
    if server == "redis-newest" and not install_newest_redis(session):
        session.skip("Redis 8 requires micromamba")
    run(session, django=django, server=server)


@nox.session
@nox.parametrize(
    ["python", "django", "driver", "parser"],
    [
        matrix_entry(pair, driver, parser)
        for pair in (OLDEST, NEWEST)
        for driver in ("oldest", "newest")
        for parser in ("python", "hiredis")
        # `suite` already covers this combination.
        if (driver, parser) != ("newest", "hiredis")
    ],
)
def drivers(session: nox.Session, django: str, driver: str, parser: str) -> None:
    """Test the oldest and newest redis-py, with and without hiredis."""
    pins = [get_oldest_versions()["redis"]] if driver == "oldest" else []
    pins.append("msgspec")  # Many tests use typed payloads.
    run(session, django=django, parser=parser, pins=pins)


@nox.session
@nox.parametrize(
    ["python", "django", "age"],
    [matrix_entry(OLDEST, "oldest"), matrix_entry(NEWEST, "newest")],
)
def corners(session: nox.Session, django: str, age: str) -> None:
    """Run the smoke tests on the oldest and newest versions."""
    if age == "oldest":
        run(session, *SMOKE, django=django, server="redis", pins=get_oldest_versions().values())
        return
    server = "redis-newest" if install_newest_redis(session) else "valkey"
    if server == "valkey":
        session.warn("Redis 8 requires micromamba; testing with Valkey instead.")
    # No other run in CI goes without the `speed` extra, or has Sentry 2's span streaming.
    pins = ["sentry-sdk<3"]
    run(session, *NEWEST_SMOKE, django=django, server=server, parser="python", pins=pins)


@nox.session(python=NEWEST[0])
def prereleases(session: nox.Session) -> None:
    """Test the private APIs in use with the newest Django and redis-py, including prereleases."""
    tests = ("-m", "long or not long", *find_private_api_tests())
    run(session, *tests, django=None, pins=PRERELEASES)


@nox.session(python=OLDEST[0])
def backport(session: nox.Session) -> None:
    """Test tasks on Django 5.2 with the newest django-tasks, including prereleases."""
    tests = [path for path in SMOKE if path.startswith("tests/tasks/")]
    run(session, *tests, django=OLDEST[1], pins=[BACKPORT_PRERELEASES])


@nox.session(python=OLDEST[0])
def clients(session: nox.Session) -> None:
    """Test that outages are recognized behind the newest versions of common clients."""
    run(session, "-m", "long or not long", "tests/clients", django=None, pins=CLIENTS)


def find_private_api_tests() -> list[str]:
    """Return the ids of the tests that docs/internals/private-apis.md names."""
    names = set(re.findall(r"`(test_\w+)`", (HERE / "docs/internals/private-apis.md").read_text()))
    return [
        f"{path.relative_to(HERE)}::{name}"
        for path in sorted(HERE.glob("tests/**/test_*.py"))
        for name in re.findall(r"def (test_\w+)\(", path.read_text())
        if name in names
    ]


def install_newest_redis(session: nox.Session) -> bool:
    """Install Redis 8 from conda-forge if possible, and return whether it is installed."""
    program = NEWEST_REDIS / "bin" / "redis-server"
    if not program.exists() and shutil.which("micromamba"):
        options = ("--yes", "--quiet", "--override-channels", "--channel=conda-forge")
        command = ("micromamba", "create", *options, f"--prefix={NEWEST_REDIS}", "redis-server=8")
        session.run_install(*command, external=True)
    return program.exists()


def run(
    session: nox.Session,
    *tests: str,
    django: str | None,
    parser: str = "hiredis",
    server: str = "valkey",
    pins: Iterable[str] = (),
) -> None:
    """Install the session's dependencies and run `tests`, or the tests given after `--`."""
    selection = SMOKE if session.posargs == ["smoke"] else session.posargs or tests
    requirements = [
        f"django~={django}.0" if django else "django",
        *get_test_requirements(NOT_FOR_SMOKE if selection in (SMOKE, NEWEST_SMOKE) else set()),
        *pins,
    ]
    extras = "django-redis,embedded,testing" + (",speed" if parser == "hiredis" else "")
    session.install("--upgrade", "--editable", f".[{extras}]", *requirements)
    environment = str(session.run("python", "-m", "tests.environment", server, silent=True)).strip()
    if environment.startswith("missing: "):
        session.skip(environment)
    session.log(environment)
    session.env["GROUPQUEUE_TEST_SERVERS"] = server
    # A later `-m` in the selection replaces this one.
    options = (*XDIST_OPTIONS, *ALL_WARNINGS_FAIL, "-m", "not long")
    session.run("python", "-m", "pytest", *options, *selection)


def get_test_requirements(excluded: set[str]) -> list[str]:
    """Return the test dependencies from the `test` group in pyproject.toml."""
    lines = PYPROJECT["dependency-groups"]["test"]
    return [line for line in lines if get_name(line) not in excluded]


def get_oldest_versions() -> dict[str, str]:
    """Return a pin, by name, for the lowest allowed version of each dependency and extra."""
    lines = list(PROJECT["dependencies"])
    for requirements in PROJECT["optional-dependencies"].values():
        lines += requirements
    return {get_name(line): line.replace(">=", "==", 1) for line in lines if ">=" in line}


def get_name(requirement: str) -> str:
    """Return the name of a requirement's package."""
    return re.split(r"[^\w.-]", requirement)[0]

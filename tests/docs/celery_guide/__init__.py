"""The project of the migration guide, and the files that tests add to it."""

from pathlib import Path

from support.servers import Server
from tests.docs.project import Project
from tests.markdown import DOCS, Block, blocks

GUIDE = DOCS / "how-to/migrate-from-celery.md"
FILES = Path(__file__).parent

# Celery isn't a test dependency.
CELERY_APP = """# mysite/celery.py
from types import SimpleNamespace

app = SimpleNamespace(task=lambda name, **options: lambda function: function)
"""


def write_guide(project: Project, server: Server) -> None:
    """Create a project from all of the guide's examples."""
    project.create_from_manual()
    project.environment["REDIS_URL"] = server.url
    project.write(Block("python", CELERY_APP), *blocks(GUIDE.read_text(), "python"))
    (project.directory / "shop/bank.py").write_text((FILES / "bank.py").read_text())

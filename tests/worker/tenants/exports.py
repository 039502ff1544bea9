"""The documented task with a concurrency limit for each tenant."""

from tests.markdown import DOCS, blocks, section

RECIPE = section(DOCS / "recipes/tenants.md", "Sharing workers between tenants")
exec(blocks(RECIPE, "python")[0].text)

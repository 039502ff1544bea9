"""Fail on import cycles, including the type-only imports that import-linter skips."""

import sys
from graphlib import CycleError, TopologicalSorter

import grimp

# A handler can publish, and publishing uses the registry and middleware, whose annotations name
# `Handler`. Only type-only imports may complete a cycle through this import.
HANDLER_PUBLISHES = {"importer": "groupqueue.handlers.base", "imported": "groupqueue.publishing"}


def check(graph: grimp.ImportGraph) -> None:
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        sys.exit(f"Import cycle: {' -> '.join(reversed(error.args[1]))}")


check(grimp.build_graph("groupqueue", cache_dir=None, exclude_type_checking_imports=True))
with_types = grimp.build_graph("groupqueue", cache_dir=None)
with_types.remove_import(**HANDLER_PUBLISHES)
check(with_types)

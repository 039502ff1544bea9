"""Sphinx configuration. The build needs neither network access nor Redis."""

import sys
from pathlib import Path

import groupqueue

sys.path.insert(0, str(Path(__file__).parent / "_ext"))

project = "groupqueue"
release = groupqueue.__version__

extensions = ["myst_parser", "plain_markdown"]

myst_heading_anchors = 4
# Smart quotes would turn "--option" in help texts into a dash.
smartquotes = False
external_pages = {
    "internals/scripts": "../groupqueue/lua/README.md",
    "reference/changelog": "../CHANGELOG.md",
}

html_theme = "furo"
html_title = f"{project} {release}"
html_show_copyright = False
html_static_path = ["_static"]
html_css_files = ["custom.css"]

"""Sphinx configuration. The build needs neither network access nor Redis."""

import sys
from pathlib import Path

import django
from django.conf import settings

import groupqueue

sys.path.insert(0, str(Path(__file__).parent / "_ext"))

settings.configure(
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "groupqueue"],
)
django.setup()

project = "groupqueue"
release = groupqueue.__version__

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "generated_reference",
    "plain_markdown",
]

myst_heading_anchors = 3
# Smart quotes would turn "--option" in help texts into a dash.
smartquotes = False
external_pages = {
    "internals/scripts": "../groupqueue/lua/README.md",
    "reference/changelog": "../CHANGELOG.md",
}

default_role = "literal"
autodoc_default_options = {"members": True}
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
napoleon_use_ivar = True
maximum_signature_line_length = 88
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"{project} {release}"
html_show_copyright = False
html_static_path = ["_static"]
html_css_files = ["custom.css"]

"""Hooks of MkDocs that add pages from the repository's root to the manual.

Links are written for the repository, where these pages lie one folder above the others.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
ROOT_PAGES = ("SECURITY.md", "CONTRIBUTING.md", "CHANGELOG.md")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages of the root."""
    for name in ROOT_PAGES:
        files.append(File(name, str(ROOT), config.site_dir, config.use_directory_urls))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Adapt links to the site. A link to another file of the repository becomes plain text."""
    folder = Path(page.file.abs_src_path).parent
    in_site = {Path(file.abs_src_path): file.src_uri for file in files if file.abs_src_path}

    def adapt(link: re.Match[str]) -> str:
        target = (folder / link[2]).resolve()
        if target in in_site:
            path = os.path.relpath(in_site[target], Path(page.file.src_uri).parent)
            return f"[{link[1]}]({path}{link[3]})"
        return link[1] if target.exists() else link[0]

    return re.sub(r"\[([^\[\]]*)\]\(([^)#\s]+)([^)\s]*)\)", adapt, markdown)

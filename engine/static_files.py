"""HTML, CSS and JavaScript in the `static` folders of packages, from which pages are assembled."""

from __future__ import annotations

import os
import re


def read_static(package: str, *names: str) -> str:
    """Return the joined texts of files in the `static` folder of a package, such as `web`."""
    texts = []
    for name in names:
        path = os.path.join(os.path.dirname(__file__), package, "static", name)
        with open(path, encoding="utf-8") as file:
            texts.append(file.read())
    return "".join(texts)


def fill(template: str, **parts: str) -> str:
    """Replace each `@@NAME@@` in a page's template by the keyword argument `name`. The caller must
    have escaped the values. Placeholders inside the values are not replaced."""
    return re.sub("@@([A-Z]+)@@", lambda match: parts[match[1].lower()], template)

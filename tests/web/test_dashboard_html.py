"""Dashboard page as text: it loads no external resources and runs only its own script."""

from __future__ import annotations

import re
from base64 import b64encode
from hashlib import sha256

import pytest

from engine.web.dashboard import POLICY, SCRIPT, render_page

PAGE = render_page("store").decode()


@pytest.mark.parametrize("name", ["script", "style"])
def test_policy_has_digests_of_inline_script_and_style(name: str) -> None:
    (inside,) = re.findall(rf"<{name}>(.*?)</{name}>", PAGE, re.DOTALL)
    digest = b64encode(sha256(inside.encode()).digest()).decode()
    assert f"{name}-src 'sha256-{digest}';" in POLICY
    assert PAGE.count(f"<{name}") == 1


def test_policy_forbids_other_sources() -> None:
    rules = dict(one.strip().split(" ", 1) for one in POLICY.split(";"))
    assert rules["default-src"] == "'none'"
    assert rules["connect-src"] == "'self'"
    assert rules["frame-ancestors"] == rules["base-uri"] == rules["form-action"] == "'none'"
    assert "unsafe" not in POLICY


def test_page_loads_no_external_resources() -> None:
    addresses = re.findall(r"""(?:src|href|url)\s*[=(]\s*["']?([^"')\s>]+)""", PAGE)
    assert set(addresses) == {"data:,", "/status.json", "/metrics"}
    assert not re.search(r"https?://|@import|//[a-z]+\.", PAGE)


def test_script_never_inserts_html() -> None:
    assert not re.search(
        r"innerHTML|outerHTML|insertAdjacent|document\.write|eval|Function\(", SCRIPT
    )


def test_folder_name_is_escaped() -> None:
    text = render_page("<img src=x onerror=alert(1)>").decode()
    assert "<img" not in text
    assert "<title>&lt;img src=x onerror=alert(1)&gt;</title>" in text


def test_placeholder_in_a_folder_name_stays_text() -> None:
    assert b"<title>@@SCRIPT@@</title>" in render_page("@@SCRIPT@@")


def test_undecodable_folder_name_is_replaced() -> None:
    assert b"<title>?</title>" in render_page("\udcff")


def test_page_has_no_unfilled_placeholder() -> None:
    assert "@@" not in PAGE

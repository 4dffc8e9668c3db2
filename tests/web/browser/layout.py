"""Layout checks of a page: nothing is cut off, and all texts are readable."""

from __future__ import annotations

import re

from support import eventually
from web.browser.chrome import Tab

from engine.kv.client.store import Store

CONTRAST = """
(() => {
  const parts = text => text.match(/[\\d.]+/g).map(Number);
  const light = ([r, g, b]) => [r, g, b].map(one => one / 255)
    .map(one => one <= .04045 ? one / 12.92 : ((one + .055) / 1.055) ** 2.4)
    .reduce((sum, one, index) => sum + one * [.2126, .7152, .0722][index], 0);
  const behind = element => {
    for (; element; element = element.parentElement) {
      const [r, g, b, a = 1] = parts(getComputedStyle(element).backgroundColor);
      if (a === 1) return [r, g, b];
    }
    return [255, 255, 255];
  };
  const found = [];
  for (const element of document.querySelectorAll("body *")) {
    const text = [...element.childNodes].filter(one => one.nodeType === 3)
      .map(one => one.data.trim()).join("");
    if (!text || !element.getClientRects().length || element.closest("script")) continue;
    const style = getComputedStyle(element);
    const ink = light(parts(element.ownerSVGElement ? style.fill : style.color));
    const paper = light(behind(element));
    const ratio = (Math.max(ink, paper) + .05) / (Math.min(ink, paper) + .05);
    found.push([ratio, parseFloat(style.fontSize), text]);
  }
  return found;
})()
"""
"""Script that returns [WCAG contrast, font size in pixels, text] of every visible text."""


def check_layout(tab: Tab, width: int, *, dark: bool, texts_min: int = 50) -> None:
    """Check the page in a window of this width."""
    wide = "Math.max(document.documentElement.scrollWidth, document.body.scrollWidth)"
    assert tab.run(wide) <= tab.run("window.innerWidth") == width
    texts = tab.run(CONTRAST)
    assert len(texts) > texts_min
    assert [one for one in texts if one[0] < 4.5 or one[1] < 12] == []
    paper = tab.run("getComputedStyle(document.body).backgroundColor")
    assert (sum(map(int, re.findall(r"\d+", paper))) < 200) == dark


def check_latency_charts(tab: Tab, cluster: str) -> None:
    """Send requests until the dashboard shows two percentiles in each chart, p99 not below p50."""
    script = """[...document.querySelectorAll(".latencies > div")].map(one => [
      ...[...one.querySelectorAll(".key b")].map(figure => figure.textContent),
      ...[".p50", ".p99"].map(name => one.querySelector("path" + name)?.getBBox().y ?? 0)])"""

    def charts() -> list[list] | None:
        store.delete("absent")
        store.get("absent")
        found = tab.run(script)
        return found if all("–" not in chart for chart in found) else None

    with Store(cluster) as store:
        shown = eventually(charts, description="latencies")
    assert len(shown) == 3
    for *figures, median_y, tail_y in shown:
        assert all(re.fullmatch(r"[\d.]+\s[µm]?s", figure) for figure in figures), figures
        assert 0 < tail_y <= median_y

"use strict";
/* The server holds each request for a moment. Without timers, this also works in a hidden tab. */
async function follow() {
  const lost = document.getElementById("lost");
  while (!document.querySelector("[data-ended]")) {
    const next = document.createElement("template");
    try {
      const response = await fetch("next.html" + location.search);
      if (!response.ok) throw new Error(response.statusText);
      next.innerHTML = await response.text();
    } catch {
      lost.hidden = false;
      document.body.className = "stale";
      await new Promise(resolve => setTimeout(resolve, 2000));
      continue;
    }
    lost.hidden = true;
    document.body.className = "";
    /* Parts that are unchanged stay, so that text in them can be selected. */
    for (const part of [...next.content.children]) {
      const old = document.getElementById(part.id);
      if (!old.isEqualNode(part)) old.replaceWith(part);
    }
    document.title = document.getElementById("verdict").dataset.title;
  }
}
follow();

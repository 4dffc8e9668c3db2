/* Loads /status.json once a second, and inserts all texts as text nodes. */
"use strict";
const POLL_MS = 1000, TIMEOUT_MS = 4000, STALE_SECONDS = 5, NAME = document.title;
const COLUMNS = ["Replica", "Role", "Log", "Applied", "Disk", "Memory", "CPU", "Slow turns"];
const GROUP_COLUMNS = ["Group", "Keys", "Size", "Shards"];
const SLOW_COLUMNS = ["Ended at", "Took", "Waited for", "Client", "Request"];
const byId = id => document.getElementById(id);

// --- text format --------------------------------------------------------------------------------

const number = value => value == null ? "–" : Math.round(value).toLocaleString("en");
const plural = (count, noun) => number(count) + " " + noun + (count === 1 ? "" : "s");

function bytes(value) {
  if (value == null) return "–";
  const units = ["B", "kB", "MB", "GB", "TB"];
  let at = 0;
  for (; value >= 1000 && at < 4; at++) value /= 1000;
  return (at && value < 10 ? value.toFixed(1) : Math.round(value)) + "\u00a0" + units[at];
}

function duration(seconds) {
  const [days, hours, minutes] = [86400, 3600, 60].map(one => Math.floor(seconds / one));
  if (days) return days + " d " + hours % 24 + " h";
  if (hours) return hours + " h " + minutes % 60 + " min";
  return minutes ? minutes + " min" : seconds + " s";
}

function latencyText(seconds) {
  if (seconds == null) return "–";
  const [factor, unit] = seconds >= 1 ? [1, "s"] : seconds >= 1e-3 ? [1e3, "ms"] : [1e6, "µs"];
  return Number((seconds * factor).toPrecision(2)) + "\u00a0" + unit;
}

const timeText = date => date.toLocaleTimeString("en-GB");

// --- DOM helpers --------------------------------------------------------------------------------

/* Change only text differs, so that selections and screen readers are not disturbed. */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function setAttr(element, attribute, value) {
  if (element.getAttribute(attribute) !== value) element.setAttribute(attribute, value);
}

function addElement(parent, name, attributes = {}, text) {
  const made = document.createElementNS(parent.namespaceURI, name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  if (text !== undefined) made.textContent = text;
  parent.append(made);
  return made;
}

/* Give the parent one child element per text. */
function setTexts(parent, name, texts) {
  while (parent.children.length > texts.length) parent.lastChild.remove();
  while (parent.children.length < texts.length) addElement(parent, name);
  texts.forEach((text, index) => setText(parent.children[index], text));
}

// --- health -------------------------------------------------------------------------------------

function showHealth(level, sentences) {
  document.body.className = level;
  const parent = byId("sentences");
  if ([...parent.children].map(one => one.textContent).join("\n") !== sentences.join("\n"))
    setTexts(parent, "p", sentences);
  const mark = { good: "", care: "▲ ", bad: "■ " }[level] ?? "";
  const title = mark + NAME;
  if (document.title !== title) document.title = title;
}

function showFacts(status) {
  const { keys, state_bytes, sessions, leases, watchers } = status.figures;
  const shards = status.shards;
  const noLeader = status.replicas.every(one => one.reachable) ? "none" : "–";
  const rows = [
    ...shards ? [
      ["Groups", number(shards.groups.filter(one => one.member).length)],
      ["Shards", number(shards.count)], ["Moving", number(shards.moving)],
    ] : [
      ["Leader", status.leader === null ? noLeader : "replica " + status.leader],
      ["Term", number(status.term)], ["Revision", number(status.revision)],
    ],
    ["Keys", number(keys)],
    ["State", bytes(state_bytes)], ["Sessions", number(sessions)], ["Leases", number(leases)],
    ["Watches", number(watchers)],
  ];
  const parent = byId("facts");
  if (!parent.children.length)
    for (const _ of rows) {
      const pair = addElement(parent, "div");
      addElement(pair, "dt");
      addElement(pair, "dd");
    }
  rows.forEach(([name, value], index) => {
    setText(parent.children[index].firstChild, name);
    setText(parent.children[index].lastChild, value);
  });
}

/* Show the items, pairs of an ID and its data, as rows in this order. Returns the rows. */
function showRows(prefix, columns, items, addRow) {
  const head = byId(prefix + "columns"), body = byId(prefix + "rows");
  if (!head.children.length)
    for (const name of columns)
      addElement(head, "th", { role: "columnheader", scope: "col" }, name);
  const rows = new Map([...body.children].map(row => [row.dataset.id, row]));
  items.forEach(([id, one], at) => {
    const row = rows.get(id) ?? addRow(body, id, one);
    rows.delete(id);
    if (body.children[at] !== row) body.insertBefore(row, body.children[at]);
  });
  for (const row of rows.values()) row.remove();
  return [...body.children];
}

// --- shards -------------------------------------------------------------------------------------

/* Show each shard in the row of the group that serves it. */
function showShards(status) {
  const shards = status.shards;
  byId("sharded").hidden = !shards;
  if (!shards) return;
  const places = new Map(shards.groups.map(one => [one.group, []]));
  for (const one of shards.places) places.get(one.holder).push(one);
  const largest = shards.places.reduce((size, one) => Math.max(size, one.bytes ?? 0), 1);
  const items = shards.groups.map(one => [String(one.group), one]);
  showRows("group-", GROUP_COLUMNS, items, addGroupRow).forEach((row, at) => {
    const one = shards.groups[at];
    setAttr(row, "class", one.group && (one.leader || !one.member) ? "" : "gone");
    const shown = places.get(one.group);
    groupCells(one, shown.length).forEach((texts, index) => fillCell(row.children[index], texts));
    showPlaces(row.querySelector("ul"), shown, largest);
  });
}

/* Return [text, details] for each column. */
function groupCells(one, shown) {
  const details = [];
  if (one.group && one.owned !== one.served) details.push("owns " + number(one.owned));
  if (shown < one.served) details.push("the largest are shown");
  const shards = [one.group && one.keys === null ? "–" : number(one.served), details.join(", ")];
  if (!one.group) return [["none", "not served"], ["–", ""], ["–", ""], shards];
  const state = one.leader ? "replica " + one.leader + " leads" : "no leader";
  return [
    [String(one.group), one.member ? state : "not a member"], [number(one.keys), ""],
    [bytes(one.bytes), ""], shards,
  ];
}

function addGroupRow(body, id) {
  const row = addElement(body, "tr", { role: "row", "data-id": id });
  GROUP_COLUMNS.forEach((name, index) => {
    const cell = index
      ? addElement(row, "td", { role: "cell", "data-of": name })
      : addElement(row, "th", { role: "rowheader", scope: "row", "data-of": name });
    addElement(cell, "b");
    addElement(cell, "small");
  });
  addElement(row.lastChild, "ul", { class: "shards" });
  return row;
}

/* Show the size of each shard, or how much of it the next owner has copied. */
function showPlaces(list, places, largest) {
  while (list.children.length > places.length) list.lastChild.remove();
  while (list.children.length < places.length) {
    const item = addElement(list, "li");
    addElement(item, "b");
    item.append(" ");
    addElement(item, "span");
    addElement(addElement(item, "span", { class: "bar", "aria-hidden": "true" }), "i");
  }
  places.forEach((one, index) => {
    const item = list.children[index], moves = one.state === "moving";
    const copied = one.bytes ? Math.min(1, one.copied / one.bytes) : 0;
    const width = moves ? copied : (one.bytes ?? 0) / largest;
    setAttr(item, "class", moves ? "moving" : "");
    setText(item.children[0], String(one.shard));
    setText(item.children[1], moves
      ? "to group " + one.owner + ", " + Math.round(copied * 100) + "\u00a0% of " + bytes(one.bytes)
      : bytes(one.bytes));
    item.lastChild.firstChild.style.width = (width * 100).toFixed(1) + "%";
  });
}

// --- replicas -----------------------------------------------------------------------------------

/* Return the name of a replica, which has a group in a sharded store only. */
function replicaName({ group }, id) {
  if (group === undefined) return "replica " + id;
  return (group === "controller" ? group : "group " + group) + ", replica " + id;
}

/* Return [text, details, lag if any, percent of a transfer if any] for each column. */
function replicaCells(one) {
  const name = one.group === undefined ? String(one.id) : replicaName(one, one.id);
  const id = [name, [one.host, one.reachable && "pid " + one.pid].filter(Boolean).join(", ")];
  if (!one.reachable)
    return [id, [one.summary ?? "does not answer", membershipText(one)], ...Array(6).fill(["–", ""])];
  const role = one.seat === "voter" ? one.role : membershipText(one);
  const details = [];
  if (one.lost) details.push("repairs its log");
  if (one.full) details.push("disk full");
  const slow = one.counters.slow_turns ?? 0, turns = one.counters.turns ?? 0;
  const cpu = one.cpu == null ? ["–", ""] : [Math.round(one.cpu * 100) + " %", "of a core"];
  return [
    id,
    [role, ["term " + number(one.term), "up " + duration(one.up_seconds), ...details].join(", ")],
    one.snapshot_transfer
      ? transferCell(one.snapshot_transfer)
      : [number(one.last), lagText(one.log_behind), one.log_behind],
    [number(one.applied), lagText(one.applied_behind), one.applied_behind],
    [bytes(one.disk_bytes), "log " + bytes(one.log_bytes)],
    [bytes(one.resident_bytes), ""],
    cpu,
    [number(slow), "of " + number(turns)],
  ];
}

const membershipText = one =>
  ({ learner: "learner, no vote yet", none: "no member" })[one.seat] ?? "";
const lagText = count => count == null ? "" : count ? number(count) + " behind" : "up to date";

function transferCell({ received_bytes: received, total_bytes: total }) {
  if (!total) return ["snapshot", bytes(received) + " so far"];
  const percent = Math.floor(100 * received / total);
  return [`snapshot ${percent}\u00a0%`, `${bytes(received)} of ${bytes(total)}`, Infinity, percent];
}

function showReplicas(status) {
  const items = status.replicas.map(one => [[one.group, one.id].join("/"), one]);
  showRows("", COLUMNS, items, addReplicaRow).forEach((row, at) => {
    const one = status.replicas[at];
    setAttr(row, "class", !one.reachable ? "gone" : one.role === "leader" ? "leader" : "");
    replicaCells(one).forEach((texts, index) => fillCell(row.children[index], texts));
  });
}

function addReplicaRow(body, id) {
  const row = addElement(body, "tr", { role: "row", "data-id": id });
  COLUMNS.forEach((name, index) => {
    const cell = index
      ? addElement(row, "td", { role: "cell", "data-of": name })
      : addElement(row, "th", { role: "rowheader", scope: "row", "data-of": name });
    addElement(cell, "b");
    if (name === "Log" || name === "Applied")
      addElement(addElement(cell, "span", { class: "bar", "aria-hidden": "true" }), "i");
    addElement(cell, "small");
  });
  return row;
}

function fillCell(cell, [text, details, lag, percent]) {
  setText(cell.querySelector("b"), text);
  setText(cell.querySelector("small"), details);
  const bar = cell.querySelector(".bar");
  if (!bar) return;
  /* Full without lag; each factor of ten removes a sixth. */
  const width = percent ?? (lag == null ? 0 : Math.max(4, 100 - Math.log10(1 + lag) * 100 / 6));
  bar.firstChild.style.width = width.toFixed(1) + "%";
  bar.classList.toggle("far", lag > 10000);
}

// --- slow requests ------------------------------------------------------------------------------

/* Rows of past requests never change. */
function showSlowRequests(status) {
  const items = status.slow.map(one => [[one.replica, one.pid, one.number].join("/"), one]);
  showRows("slow-", SLOW_COLUMNS, items, addSlowRow);
  byId("slow-there").hidden = !status.slow.length;
  const isKnown = status.slow_seconds !== null;
  byId("slow-none").hidden = isKnown && status.slow.length > 0;
  setText(byId("slow-none"), isKnown
    ? `None took longer than 100 ms in the last ${duration(status.slow_seconds)}.`
    : "Unknown for the replicas that do not answer.");
}

function addSlowRow(body, id, one) {
  const row = addElement(body, "tr", { role: "row", "data-id": id });
  const key = one.key === null ? "key not shown: --show-keys" : one.key;
  const cells = [
    [timeText(new Date(Date.now() - one.seconds_ago * 1000)), replicaName(one, one.replica)],
    [number(one.took_ms) + "\u00a0ms", one.ended === "unknown" ? "outcome unknown" : one.ended],
    [one.waited, one.others ? plural(one.others, "more request") + " with it" : ""],
    [one.client, one.session ? "session " + one.session : ""],
    [one.verb, key],
  ];
  cells.forEach(([text, details], index) => {
    const cell = addElement(row, "td", { role: "cell", "data-of": SLOW_COLUMNS[index] });
    addElement(cell, "b", {}, text);
    addElement(cell, "small", {}, details);
  });
  return row;
}

// --- chart --------------------------------------------------------------------------------------

function axisMaximum(value) {
  if (value <= 10) return 10;
  const power = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map(one => one * power).find(one => one >= value);
}

let rates = null, latencies = null;

/* Clear a chart, and draw its axes with these values and their labels, lowest first. `scale` maps a
   value to a height from 0 to 1. Returns the functions for positions, and the floor. */
function drawAxes(svg, ticks, label, scale) {
  const width = svg.clientWidth, height = svg.clientHeight, floor = height - 20;
  const left = 8 + 7.5 * Math.max(6, ...ticks.map(value => label(value).length));
  const x = seconds => left + (width - 2 - left) * (1 - seconds / rates.kept_seconds);
  const y = value => floor - (floor - 12) * scale(value);
  svg.replaceChildren();
  setAttr(svg, "viewBox", `0 0 ${width} ${height}`);
  for (const value of ticks) {
    const at = Math.round(y(value)) + .5;
    addElement(svg, "line", { class: "grid", x1: left, x2: width, y1: at, y2: at });
    addElement(svg, "text", { x: left - 6, y: at + 4, "text-anchor": "end" }, label(value));
  }
  addElement(svg, "text", { x: left, y: height - 4 }, duration(rates.kept_seconds) + " ago");
  addElement(svg, "text", { x: width, y: height - 4, "text-anchor": "end" }, "now");
  return { x, y, floor };
}

function drawCharts() {
  if (!rates) return;
  drawRates();
  for (const [kind, history] of Object.entries(latencies))
    drawLatency(byId(kind + "-latency"), history);
}

/* The scale is logarithmic, so that one slow second does not flatten all others. */
function drawLatency(parent, { before, p50, p99, recent }) {
  const svg = parent.querySelector("svg"), known = [...p50, ...p99].filter(Boolean);
  const low = Math.floor(Math.log10(Math.min(...known, 1e-3)));
  const high = Math.ceil(Math.log10(Math.max(...known, 1e-2)));
  const ticks = Array.from({ length: high - low + 1 }, (_, at) => Number("1e" + (low + at)))
    .filter((_, at, all) => all.length < 6 || at % 2 === 0);
  const scale = value => (Math.log10(value) - low) / (high - low);
  const { x, y } = drawAxes(svg, ticks, latencyText, scale);
  for (const [name, values] of Object.entries({ p99, p50 })) {
    addElement(svg, "path", { class: "line " + name, d: linePath(before, values, x, y) });
    setText(parent.querySelector(`.key.${name} b`), latencyText(recent[name]));
  }
  setAttr(svg, "aria-label", parent.querySelector("h3").textContent + (known.length
    ? `: p99 of at most ${latencyText(Math.max(...known))} in the last five minutes.`
    : ": nothing measured in the last five minutes."));
}

function drawRates() {
  const svg = byId("chart"), { before, writes, reads } = rates;
  const high = axisMaximum(Math.max(...writes, ...reads, 0));
  const { x, y, floor } = drawAxes(svg, [0, high / 2, high], number, value => value / high);
  const areas = linePath(before, writes, x, y, floor), lines = linePath(before, writes, x, y);
  addElement(svg, "path", { class: "wash", d: areas });
  addElement(svg, "path", { class: "line w", d: lines });
  addElement(svg, "path", { class: "line r", d: linePath(before, reads, x, y) });
  setText(byId("writes"), number(writes.at(-1)));
  setText(byId("reads"), number(reads.at(-1)));
  setAttr(svg, "aria-label", `Writes: ${number(writes.at(-1))} a second now, at most `
    + `${number(Math.max(...writes, 0))} in the last five minutes. Reads: `
    + `${number(reads.at(-1))} now, at most ${number(Math.max(...reads, 0))}.`);
}

/* Return a line with gaps for missing values; with `floor`, a closed area down to it. */
function linePath(before, values, x, y, floor) {
  let text = "", begun = null, last = null;
  const close = () => {
    if (begun !== null && floor !== undefined) text += `L${last},${floor}L${begun},${floor}Z`;
    begun = null;
  };
  values.forEach((value, index) => {
    if (value === null) return close();
    last = x(before[index]).toFixed(1);
    const point = last + "," + y(value).toFixed(1);
    text += begun === null ? `M${point}h.01` : "L" + point; /* a single value is a dot */
    begun ??= last;
  });
  close();
  return text;
}

new ResizeObserver(drawCharts).observe(byId("chart"));

// --- polling ------------------------------------------------------------------------------------

let lastUpdate = null;

function update(status) {
  if (status.age > STALE_SECONDS) {
    showStale("the replicas are no longer polled");
    return;
  }
  lastUpdate = new Date();
  showHealth(status.level, status.sentences);
  showFacts(status);
  rates = status.speeds;
  latencies = status.latencies;
  drawCharts();
  showShards(status);
  showReplicas(status);
  showSlowRequests(status);
  setText(byId("time"), "Updated at " + timeText(lastUpdate) + ", every second.");
}

function showStale(reason) {
  const since = lastUpdate ? "Stale since " + timeText(lastUpdate) : "Nothing to show";
  showHealth("care stale", [since + ": " + reason + "."]);
}

async function poll() {
  if (!document.hidden) {
    try {
      const answer = await fetch("/status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
      if (!answer.ok) throw new Error(answer.statusText);
      update(await answer.json());
    } catch (error) {
      if (!["TypeError", "TimeoutError", "AbortError", "Error"].includes(error.name)) throw error;
      showStale("the process that serves this page does not answer");
    }
  }
  setTimeout(poll, POLL_MS);
}

document.addEventListener("visibilitychange", () => { if (lastUpdate) drawCharts(); });
poll();

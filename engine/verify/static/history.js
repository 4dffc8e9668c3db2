/* Inserts all texts as text nodes, so the content of a history can never run as code. */
"use strict";
const STEP = 62, ROW = 54, BOX = 28, TOP = 16, LETTER = 7.3, LABEL_MAX = 24;
const SHAPES = ["svg", "g", "rect", "text", "line", "polyline", "circle", "title"];

function make(name, attributes, parent, text) {
  const made = SHAPES.includes(name) ? document.createElementNS("http://www.w3.org/2000/svg", name)
                                     : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  if (text !== undefined) made.textContent = text;
  if (parent) parent.append(made);
  return made;
}

function cut(text, letters) {
  return text.length <= letters ? text : text.slice(0, Math.max(letters - 1, 0)) + "…";
}

/* Returns the x of each rank of time. Ranks are spread where a box needs room for its label. */
function positions(key) {
  const ending = Array.from({ length: key.ranks }, () => []), xs = [0];
  for (const box of [...key.boxes, ...key.faults]) ending[endOf(box)].push(box);
  const needs = box => xs[box.from] + Math.min(box.label.length, LABEL_MAX) * LETTER + 18;
  for (const boxes of ending.slice(1))
    xs.push(boxes.reduce((x, box) => Math.max(x, needs(box)), xs.at(-1) + STEP));
  return xs;
}

function endOf(box) { return Math.max(box.to, box.from + 1); }

function titleOf(box) {
  return (box.line ? `Line ${box.line}, client ` : "Client ") + `${box.client}: ${box.label}`;
}

class KeyView {
  constructor(key, number) {
    this.key = key;
    this.xs = positions(key);
    const left = 24 + LETTER * Math.min(24, Math.max(8, ...key.rows.map(row => row.length + 7)));
    this.section = make("section", { id: "key-" + number }, document.getElementById("keys"));
    make("h2", {}, this.section, "Key " + key.key);
    const [headline, ...events] = key.story;
    if (headline) make("p", {}, this.section, headline);
    if (events.length) make("pre", { class: "story" }, this.section, events.join("\n"));
    make("p", {}, this.section, key.sentence);
    const jump = make("a", { href: "#key-" + number }, this.section, "Go to the first error");
    jump.addEventListener("click", event => { event.preventDefault(); this.choose(null, true); });
    const timeline = make("div", { class: "timeline" }, this.section);
    const height = TOP + (key.nodes.length + key.rows.length) * ROW + 10;
    this.names = make("svg", { width: left, height }, timeline);
    this.svg = make("svg", { width: this.xs.at(-1), height, role: "group",
      "aria-label": key.sentence }, make("div", { class: "scroll" }, timeline));
    key.nodes.forEach((node, index) => this.row(node, index - key.nodes.length, "node"));
    key.rows.forEach((row, index) => row && this.row("client " + row, index, "client"));
    key.faults.forEach(fault => this.fault(fault, height));
    this.boxes = key.boxes.map((box, index) => this.box(box, index));
    this.over = make("g", {}, this.svg);
    this.details = make("div", { class: "details", "aria-live": "polite" }, this.section);
    this.choose(null, false);
  }
  x(rank) { return this.xs[rank]; }
  /* The rows of the nodes have negative numbers, above those of the clients. */
  y(row) { return TOP + (this.key.nodes.length + row) * ROW + ROW / 2; }
  row(name, index, kind) {
    const top = this.y(index) - ROW / 2;
    make("line", { class: "rule", x1: 0, x2: "100%", y1: top, y2: top }, this.svg);
    make("text", { class: kind, x: 4, y: this.y(index) + 4 }, this.names, cut(name, 24));
  }
  fault(fault, height) {
    const x = this.x(fault.from), width = this.x(endOf(fault)) - x;
    const y = this.y(fault.node - this.key.nodes.length);
    make("rect", { class: "band", x, y, width, height: height - y }, this.svg);
    const group = make("g", { class: "fault" }, this.svg);
    make("title", {}, group, fault.description);
    make("rect", { x, y: y - BOX / 2, width, height: BOX, rx: 5 }, group);
    make("text", { x: x + 9, y: y + 5 }, group, fault.label);
  }
  box(box, index) {
    const group = make("g", { class: "op", tabindex: 0, role: "button",
      "aria-label": titleOf(box) }, this.svg);
    const width = this.x(endOf(box)) - this.x(box.from) - 6;
    make("rect", { x: this.x(box.from) + 3, y: this.y(box.row) - BOX / 2, width, height: BOX,
      rx: 5 }, group);
    make("text", { x: this.x(box.from) + 9, y: this.y(box.row) + 5 }, group,
      cut(box.label, Math.floor((width - 10) / LETTER)));
    group.addEventListener("click", () => this.choose(index, false));
    group.addEventListener("keydown", event => {
      if (event.key === "Enter" || event.key === " ") {
        event.preventDefault();
        this.choose(index, false);
      }
    });
    return group;
  }
  /* Shows the longest order with this operation. For null, or an operation without an order, shows
     the longest of all. */
  choose(index, scroll) {
    this.order = this.key.orders[this.key.longest[index] ?? 0];
    this.details.classList.toggle("pinned", index !== null);
    index ??= this.order.blocked[0];
    const inside = new Set(this.order.operations), bad = new Set(this.order.blocked);
    this.boxes.forEach((group, at) => {
      const box = this.key.boxes[at];
      const outcome = box.failed ? " failed" : box.unknown ? " unknown" : "";
      const role = bad.has(at) ? " bad" : inside.has(at) ? " in" : "";
      group.setAttribute("class", "op" + outcome + role + (at === index ? " chosen" : ""));
    });
    this.draw();
    const lines = index === undefined ? []
      : [titleOf(this.key.boxes[index]), this.explain(index), this.key.boxes[index].time];
    this.details.replaceChildren(...lines.map(line => make("div", {}, null, line)));
    if (scroll && this.order.blocked.length) {
      const first = this.boxes[this.order.blocked[0]];
      first.scrollIntoView({ block: "center", inline: "center" });
      first.focus({ preventScroll: true });
    }
  }
  points() {
    let rank = 0;
    const points = this.order.operations.map(index => {
      rank = Math.max(rank, this.key.boxes[index].from);
      return { index, rank };
    });
    const sharing = new Map();
    for (const point of points) sharing.set(point.rank, (sharing.get(point.rank) || 0) + 1);
    const seen = new Map();
    for (const point of points) {
      const turn = seen.get(point.rank) || 0;
      seen.set(point.rank, turn + 1);
      point.x = this.x(point.rank) + 12 + turn * (STEP - 18) / sharing.get(point.rank);
      point.y = this.y(this.key.boxes[point.index].row) - BOX / 2;
    }
    return points;
  }
  draw() {
    this.over.replaceChildren();
    const points = this.points();
    make("polyline", { class: "path", points: points.map(p => p.x + "," + p.y).join(" ") },
      this.over);
    const last = points[points.length - 1];
    for (const index of this.order.blocked) {
      const box = this.key.boxes[index];
      if (last) make("line", { class: "path bad", x1: last.x, y1: last.y,
        x2: this.x(box.from) + 3, y2: this.y(box.row) - BOX / 2 }, this.over);
      make("text", { class: "state", x: this.x(endOf(box)) - 3, y: this.y(box.row) + BOX / 2 + 13,
        "text-anchor": "end" }, this.over, cut("state: " + this.order.states.at(-1), LABEL_MAX));
    }
    points.forEach((point, turn) => {
      make("circle", { class: "dot", cx: point.x, cy: point.y, r: 8.5 }, this.over);
      make("text", { class: "number", x: point.x, y: point.y + 3.5 }, this.over, turn + 1);
    });
  }
  explain(index) {
    const { operations, states, blocked } = this.order, turn = operations.indexOf(index);
    if (this.key.boxes[index].failed)
      return "It is recorded as failed, so it must have had no effect.";
    if (turn >= 0) {
      const [before, after] = states.slice(turn);
      return `Number ${turn + 1} of this order: the state `
        + (before === after ? `is ${before}.` : `changes from ${before} to ${after}.`);
    }
    if (!blocked.length) return "The search found no order within its limits.";
    if (this.key.boxes[index].unknown) return "Left out: it may never have taken effect.";
    if (!blocked.includes(index))
      return "Not checked: this order ends before it, so its result may be right.";
    const cause = this.key.causes[index];
    const when = operations.length ? "after number " + operations.length : "at the beginning";
    return `It cannot come next: ${when}, the state is ${states.at(-1)}.`
      + (cause ? ` It could if line ${cause}, which is recorded as failed, had taken effect.` : "");
  }
}

JSON.parse(document.getElementById("data").textContent)
  .forEach((key, number) => new KeyView(key, number));

/* Inserts all texts as text nodes. */
"use strict";
const POLL_MS = 300, TIMEOUT_MS = 5000, REPLY_MS = 4000, TITLE = document.title;
const byId = id => document.getElementById(id);
const number = value => value.toLocaleString("en");
const plural = (count, noun) => number(count) + " " + noun + (count === 1 ? "" : "s");
const capitalized = text => text[0].toUpperCase() + text.slice(1);

/* Change only text that differs, so that selections and screen readers are not disturbed. */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/* Give the parent one child per item, with these parts. Children are kept, and so is the focus. */
function showList(parent, name, parts, items, show) {
  while (parent.children.length > items.length) parent.lastChild.remove();
  while (parent.children.length < items.length) {
    const child = parent.appendChild(document.createElement(name));
    child.append(...parts.map(part => document.createElement(part)));
  }
  items.forEach((item, index) => show(parent.children[index], item));
}

// --- parts of both halves -----------------------------------------------------------------------

function showVerdict(level, sentences) {
  document.body.className = level;
  showList(byId("sentences"), "p", [], sentences, setText);
  byId("repair").hidden = level !== "bad";
  document.title = ({ care: "▲ ", bad: "■ " }[level] ?? "") + TITLE;
}

function showFacts(parent, facts) {
  showList(parent, "div", ["dt", "dd"], facts, (element, [name, value, isWrong]) => {
    setText(element.firstChild, name);
    setText(element.lastChild, number(value));
    element.className = isWrong ? "wrong" : "";
  });
}

const HINTS = {
  kill: "SIGKILL: the process ends at once, as in a crash",
  pause: "SIGSTOP: the process hangs, and its connections stay open",
  continue: "SIGCONT: the process goes on where it was paused",
  restart: "SIGTERM if the process is running; then a new one starts",
};

function showProcesses(parent, processes) {
  showList(parent, "li", ["div", "button", "button", "button"], processes, (row, process) => {
    const [label, ...buttons] = row.children;
    if (!label.children.length)
      label.append(...["b", "span", "small"].map(part => document.createElement(part)));
    const [name, state, detail] = label.children;
    setText(name, process.name);
    setText(state, process.state);
    state.className = process.state && "state " + process.state;
    setText(detail, process.detail);
    detail.className = "small";
    const toggle = process.actions.includes("continue") ? "continue" : "pause";
    buttons.forEach((button, index) => {
      const action = ["kill", toggle, "restart"][index];
      setText(button, capitalized(action));
      button.title = HINTS[action];
      button.dataset.path = process.path + action;
      button.setAttribute("aria-label", capitalized(action) + " " + process.name.toLowerCase());
      button.setAttribute("aria-disabled", !process.actions.includes(action));
    });
  });
}

// --- store --------------------------------------------------------------------------------------

function replicaDetail(replica) {
  if (replica.pid === null) return "stays down until you restart it";
  const progress = replica.role === null ? "does not answer"
    : `term ${replica.term}, revision ${number(replica.revision)}`;
  return `pid ${replica.pid}, ${progress}`;
}

function showStore(store) {
  showFacts(byId("store-facts"), [
    ["Acknowledged", store.acknowledged], ["Read back", store.compared],
    ["Outcome unknown", store.unknown], ["Lost", store.lost, store.lost],
  ]);
  const most = Math.max(10, ...store.per_second);
  showList(byId("rate"), "i", [], store.per_second, (bar, writes) => {
    bar.style.height = 100 * writes / most + "%";
  });
  const notes = [`Writes per second in the last minute, now ${store.per_second.at(-1)}.`];
  if (store.compared_ago > 3) notes.push(`Last check ${Math.round(store.compared_ago)} s ago.`);
  if (store.unknown) notes.push(`Of the unknown, ${number(store.unknown_applied)} took effect.`);
  setText(byId("rate-text"), notes.join(" "));
  showProcesses(byId("replicas"), store.replicas.map(replica => ({
    name: "Replica " + replica.id,
    path: `/replica/${replica.id}/`,
    state: replica.state === "running" && replica.role || replica.state,
    detail: replicaDetail(replica),
    actions: replica.actions,
  })));
  showProcesses(byId("leader"), [{
    name: "The leader",
    path: "/leader/",
    state: "",
    detail: store.leader ? `replica ${store.leader} at the moment` : "none at the moment",
    actions: store.leader ? ["kill", "pause", "restart"] : [],
  }]);
}

// --- word count ---------------------------------------------------------------------------------

const RESULTS = {
  identical: "same counts", different: "wrong counts", repaired: "wrong counts, repaired",
  failed: "failed without an output",
};

function showJob(job) {
  showFacts(byId("job-facts"), [
    ["Round", job.round], ["Workers replaced", job.deaths], ["Rounds compared", job.compared],
    ["Wrong", job.losses.length, job.losses.length],
  ]);
  const percent = Math.min(100, Math.floor(100 * job.bytes_done / job.bytes));
  byId("progress").firstChild.style.width = percent + "%";
  byId("progress").setAttribute("aria-valuenow", percent);
  const text = job.phase ? `${percent} % of ${number(job.words)} words read.` : "Starting …";
  setText(byId("progress-text"), text);
  byId("timeline").hidden = !job.status_page;
  if (job.status_page) byId("timeline").href = job.status_page;
  showProcesses(byId("workers"), job.workers.map(worker => ({
    name: "Worker " + worker.id,
    path: `/worker/${worker.id}/`,
    state: worker.state,
    detail: worker.pid === null ? "the coordinator starts a process" : "pid " + worker.pid,
    actions: worker.actions,
  })));
  const rounds = job.history.length ? job.history : [null];
  showList(byId("history"), "p", [], rounds, (line, round) => {
    line.className = round?.result ?? "";
    if (!round) return setText(line, "The counts are compared when the first round ends.");
    const deaths = round.deaths ? `, ${plural(round.deaths, "worker")} replaced` : "";
    const seconds = Math.round(round.seconds);
    setText(line, `Round ${round.round}: ${RESULTS[round.result]} (${seconds} s${deaths})`);
  });
}

function showEvents(events) {
  showList(byId("events"), "li", ["time", "span"], events, (line, event) => {
    setText(line.firstChild, new Date(1000 * event.time).toLocaleTimeString("en-GB"));
    setText(line.lastChild, event.text);
    line.className = event.action ? "action" : "";
  });
}

// --- requests -----------------------------------------------------------------------------------

/* Return the response for a path, with its text, or null if the server does not answer. */
async function request(path, method) {
  try {
    const options = { method, signal: AbortSignal.timeout(TIMEOUT_MS) };
    // With the page's own policy, some browsers send a POST with the origin "null".
    const answer = await fetch(path + location.search, { ...options, referrerPolicy: "origin" });
    return { ok: answer.ok, text: await answer.text() };
  } catch {
    return null;
  }
}

function showEnded() {
  showVerdict("stale", [
    "The playground has ended, or does not answer.",
    "Start it again, and open the new address that it prints.",
  ]);
  for (const button of document.querySelectorAll("button"))
    button.setAttribute("aria-disabled", true);
}

async function poll() {
  const answer = await request("/status.json", "GET");
  setTimeout(poll, answer?.ok && !document.hidden ? POLL_MS : 5 * POLL_MS);
  if (!answer?.ok) return showEnded();
  const status = JSON.parse(answer.text);
  for (const button of document.querySelectorAll(".plant button, #repair"))
    button.removeAttribute("aria-disabled");
  showVerdict(status.level, status.sentences);
  showStore(status.store);
  showJob(status.job);
  showEvents(status.events);
  setText(byId("commands"), status.commands.join("\n"));
}

let replyTimer;

document.addEventListener("click", async event => {
  const button = event.target.closest("button");
  if (!button || button.getAttribute("aria-disabled") === "true") return;
  const answer = await request(button.dataset.path, "POST");
  setText(byId("reply"), answer?.text.trim() ?? "The playground does not answer.");
  clearTimeout(replyTimer);
  replyTimer = setTimeout(setText, REPLY_MS, byId("reply"), "");
});

byId("json").href = "/status.json" + location.search;
poll();

"""HTML and CSS of the playground's page, in the style of the dashboard."""

from __future__ import annotations

from engine.playground.page_js import SCRIPT
from engine.web.dashboard_html import STYLE as DASHBOARD_STYLE
from engine.web.http_server import page_policy

_OWN_STYLE = """
body { max-width: 76rem; padding-top: 1.25rem; }
[hidden] { display: none !important; }
h2 { font-size: 1.15rem; }
h3 { font-size: 1rem; font-weight: 600; margin: 1.3rem 0 .3rem; }
.intro { margin-top: .3rem; color: var(--faint); }

#verdict { position: sticky; top: 0; z-index: 1; min-height: 7.6rem; margin: .9rem 0 0;
  padding: .8rem 1rem; border: 2px solid var(--line); border-radius: 10px;
  background: var(--card); }
#verdict p { overflow-wrap: anywhere; text-wrap: wrap; }
#verdict p + p { margin-top: .1rem; }
#sentences { flex: 1; min-width: 0; }
.good #verdict { border-color: var(--good); }
.care #verdict { border-color: var(--care); }
.bad #verdict { border-color: var(--bad); background: var(--bad); color: var(--card); }
.bad #verdict p:first-child { color: inherit; }
.bad #verdict svg { fill: currentColor; }
#repair { align-self: flex-start; }

button { min-height: 2.2rem; padding: .2rem .6rem; border: 1px solid var(--faint);
  border-radius: 7px; background: var(--card); color: var(--ink); font: inherit;
  font-size: .92rem; cursor: pointer; }
button:hover { background: var(--rail); }
button:focus-visible { outline: 2px solid var(--write); outline-offset: 2px; }
button[aria-disabled="true"] { border-color: var(--line); background: none; color: var(--faint);
  cursor: not-allowed; }
.plant button { border-color: var(--bad); color: var(--bad); font-weight: 600; flex: none; }

.halves { display: grid; grid-template-columns: repeat(2, minmax(0, 1fr)); gap: 0 1.25rem; }
.halves > section { margin-top: 1.25rem; min-width: 0; }
.card { display: grid; grid-row: span 7; grid-template: subgrid / minmax(0, 1fr);
  padding: 1rem 1.1rem; border: 1px solid var(--line); border-radius: 10px;
  background: var(--card); }
.card .facts { grid-template-columns: repeat(4, auto); margin-top: .7rem; padding: .6rem 0;
  gap: .5rem 1rem; }
.wrong dd, .different { color: var(--bad); }
figure { margin: .7rem 0; }
#rate, #progress { display: flex; align-items: flex-end; gap: 1px; height: 1.8rem;
  margin-bottom: .25rem; }
#rate { border-bottom: 1px solid var(--line); }
#rate i { flex: 1; background: var(--write); }
#progress { border-radius: 5px; background: var(--rail); overflow: hidden; }
#progress i { height: 100%; width: 0; background: var(--write); }
@media (prefers-reduced-motion: no-preference) { #progress i { transition: width .6s linear; } }

ul { margin: 0; padding: 0; list-style: none; }
.processes li { display: flex; align-items: center; gap: .35rem; padding: .45rem 0;
  border-top: 1px solid var(--line); }
.processes div { flex: 1; min-width: 0; }
.processes b { font-weight: 600; margin-right: .5rem; }
.processes small { display: block; }
.processes button { width: 5.2rem; padding-inline: 0; }
.state { font-size: .92rem; color: var(--care); white-space: nowrap; }
.state::before { content: "● "; }
.state.running, .state.follower { color: var(--good); }
.state.leader { color: var(--write); font-weight: 600; }
.state.leader::before { content: "★ "; }
.state.down { color: var(--faint); }
.state.down::before { content: "○ "; }
.extra { border-top: 1px solid var(--line); padding-bottom: .5rem; }
.extra li:first-child { border-top: 0; }
#history { padding-top: .45rem; }
.plant { display: flex; align-items: center; gap: .8rem; padding-top: .8rem;
  border-top: 1px solid var(--line); }

#events { height: 22rem; margin-top: .5rem; padding: .5rem .8rem; overflow-y: auto;
  border: 1px solid var(--line); border-radius: 10px; background: var(--card); font-size: .92rem; }
#events li { display: flex; gap: .7rem; padding: .12rem 0; overflow-wrap: anywhere; }
#events time { flex: none; color: var(--faint); }
#events .action span { font-weight: 600; }
ol { margin: .5rem 0 0; padding-left: 1.4rem; font-size: .92rem; }
ol li { padding: .12rem 0; }
pre { margin: 0; padding: .6rem .8rem; border: 1px solid var(--line); border-radius: 10px;
  background: var(--card); white-space: pre-wrap; overflow-wrap: anywhere; font-size: .92rem; }
#reply { position: fixed; z-index: 2; inset: auto 1rem 1rem; width: fit-content; margin: auto;
  padding: .55rem 1rem; border-radius: 8px; background: var(--ink); color: var(--paper);
  pointer-events: none; }
#reply:empty { padding: 0; }

@media (max-width: 60rem) {
  .halves { grid-template-columns: minmax(0, 1fr); }
  .card { display: block; }
}
@media (max-width: 34rem) {
  #verdict { flex-wrap: wrap; gap: .5rem; padding: .6rem .7rem; min-height: 6.6rem; }
  #verdict p + p { font-size: .88rem; line-height: 1.3; }
  #sentences { flex-basis: 85%; }
  .card .facts { grid-template-columns: 1fr 1fr; }
  .processes li, .plant { flex-wrap: wrap; }
  .processes div { flex-basis: 100%; }
  .processes button { flex: 1; min-height: 2.6rem; }
}
@media (max-height: 30rem) { #verdict { position: static; } }
"""
STYLE = DASHBOARD_STYLE + _OWN_STYLE

BODY = """\
<h1>Playground <span>· engine</span></h1>
<p class="intro">Real processes on this machine. Kill, pause and restart them: this page turns red
only if data is lost.</p>
<div id="verdict">
<svg viewBox="0 0 16 16" aria-hidden="true"><circle class="g" cx="8" cy="8" r="7"/>
<path class="c" d="M8 1 16 15H0Z"/><path class="b" d="M1 1h14v14H1Z"/></svg>
<div id="sentences" role="status"><p>Loading …</p></div>
<button id="repair" data-path="/repair" hidden>Repair</button>
</div>
<noscript><p>This page needs JavaScript.</p></noscript>
<main>
<div class="halves">
<section class="card" aria-labelledby="store">
<h2 id="store">Key/value store</h2>
<p class="small">A client writes new keys to three replicas, of which two must be running. A check
keeps reading all keys back and compares them with every acknowledged write.</p>
<dl class="facts" id="store-facts"></dl>
<figure><div id="rate" role="img" aria-labelledby="rate-text"></div>
<figcaption class="small" id="rate-text"></figcaption></figure>
<ul class="processes" id="replicas"></ul>
<ul class="processes extra" id="leader"></ul>
<div class="plant"><button data-path="/store/plant">Plant a lost write</button>
<p class="small">Deletes an acknowledged key from the store. The check must find that itself.</p>
</div>
</section>
<section class="card" aria-labelledby="job">
<h2 id="job">Word count</h2>
<p class="small">Three workers count the words of a generated text, round after round, slowed
down to leave time for clicks. A check compares each output with that of an undisturbed run.</p>
<dl class="facts" id="job-facts"></dl>
<figure><div id="progress" role="progressbar" aria-label="Progress of this round"><i></i></div>
<figcaption class="small"><span id="progress-text"></span>
<a id="timeline" target="_blank" rel="noreferrer" hidden>Task timeline</a></figcaption></figure>
<ul class="processes" id="workers"></ul>
<div class="extra"><div class="small" id="history"></div></div>
<div class="plant"><button data-path="/job/plant">Plant a wrong count</button>
<p class="small">Alters a count in the last output file. The check must find that itself.</p></div>
</section>
</div>
<div class="halves">
<section aria-labelledby="happened">
<h2 id="happened">What happened</h2>
<ul id="events" tabindex="0" aria-labelledby="happened"></ul>
</section>
<section aria-labelledby="try">
<h2 id="try">Things to try</h2>
<ol>
<li><b>Kill the leader.</b> The others elect a new one, and writes go on. Restart it, and its
revision catches up.</li>
<li><b>Pause two replicas.</b> Writes time out, and their outcome is unknown: they may still take
effect. None was acknowledged, so none is lost.</li>
<li><b>Kill all three, and restart them.</b> Every acknowledged write is still there.</li>
<li><b>Kill or pause a worker.</b> Its tasks are done again, so the round takes longer, but no word
is counted twice.</li>
<li><b>Plant a loss</b> to see that the checks are real.</li>
</ol>
<h3>From a terminal</h3>
<pre><code id="commands"></code></pre>
</section>
</div>
</main>
<p id="reply" role="status"></p>
<footer class="small">
<span>Ctrl-C in the terminal ends all processes and removes their files.</span>
<a id="json">as JSON</a></footer>
"""

PAGE = f"""\
<!DOCTYPE html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<link rel="icon" href="data:,">
<title>engine playground</title>
<style>{STYLE}</style>
</head>
<body>
{BODY}<script>{SCRIPT}</script>
</body>
</html>
""".encode()
POLICY = page_policy(SCRIPT, STYLE)

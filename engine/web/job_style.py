"""CSS of the status page and the report of a job; it extends that of the dashboard."""

from __future__ import annotations

from engine.web import dashboard_html

_JOB_STYLE = """
:root { --map: #3f7fe0; --reduce: #1f9a86; --commit: #8f7bd0; --idle: #a6abb3; --fail: #d6332c;
  --copy: #d98a00; }
@media (prefers-color-scheme: dark) {
  :root { --map: #5b97f0; --reduce: #35b8a2; --commit: #a493e0; --idle: #69717e; --fail: #ff6259;
    --copy: #ffc247; }
}
[hidden], section:empty { display: none; }
#verdict { display: block; margin-bottom: 1.2rem; }
#verdict p { overflow-wrap: anywhere; unicode-bidi: isolate; }
#verdict .good { color: var(--good); } #verdict .bad { color: var(--bad); }
#verdict .care, #lost { color: var(--care); }
#lost { margin-top: .8rem; font-weight: 600; }
#verdict .meter { width: 100%; height: 8px; margin-top: .8rem; }
#verdict .meter > rect { display: inline; }
.meter { display: block; border-radius: 4px; background: var(--rail); }
.facts dd { white-space: nowrap; }
.facts .bad { color: var(--bad); } .facts .care { color: var(--care); }
.card { margin-top: .7rem; padding: .8rem; background: var(--card); border: 1px solid var(--line);
  border-radius: 10px; }
.note { margin-top: .5rem; font-size: .84rem; color: var(--faint); overflow-wrap: anywhere; }
.note b { color: var(--care); }
.head + .note { margin-top: .2rem; }

.map { fill: var(--map); } .reduce { fill: var(--reduce); } .commit { fill: var(--commit); }
.uncommitted { fill-opacity: .62; } .running { fill-opacity: .32; }
.legend .uncommitted { fill: var(--map); }
.discarded { fill: var(--idle); }
.failed, .lost, .death { fill: var(--fail); }
.backup { fill: var(--copy); }
.largest { fill: var(--copy); }
.legend { display: flex; flex-wrap: wrap; gap: .1rem 1rem; margin: 0; padding: 0;
  list-style: none; font-size: .84rem; color: var(--faint); }
.legend svg { width: .75rem; height: .75rem; margin-right: .35rem; vertical-align: -.05rem; }

.lanes { display: grid; grid-template-columns: max-content minmax(0, 1fr); gap: 4px .8rem;
  align-items: center; font-size: .84rem; }
.lanes small { margin-left: .5rem; font-size: inherit; color: var(--faint); }
.lanes .dead { color: var(--bad); }
.lane { display: block; width: 100%; height: 22px; background: var(--paper); overflow: visible; }
.lane .task { stroke: var(--card); stroke-width: .6; }
.lane .failed, .lane .lost { stroke: var(--fail); stroke-width: 1; }
.axis { display: block; width: 100%; height: 18px; overflow: visible; }
.axis text { font-size: 12px; fill: var(--faint); }
.axis line { stroke: var(--idle); }
.plot { display: block; width: 100%; height: 110px; margin-top: .3rem;
  border-bottom: 1px solid var(--idle); }
.plot .mean { stroke: var(--ink); stroke-dasharray: 4 4; }
.plot .area { fill: var(--map); fill-opacity: .2; }
.plot .curve { fill: none; stroke: var(--map); stroke-width: 2; vector-effect: non-scaling-stroke; }
.ends { display: flex; justify-content: space-between; gap: 1rem; }

.figures { overflow-x: auto; padding: .2rem .4rem; font-size: .9rem; }
.figures table { display: table; }
.figures thead { position: static; width: auto; height: auto; clip-path: none; }
.figures tbody { display: table-row-group; }
.figures tbody tr { display: table-row; border-width: 1px 0 0; border-radius: 0; }
.figures :is(th, td) { padding: .4rem; text-align: right; white-space: normal; }
.figures :is(th, td)::before { content: none; }
.figures th:first-child, .figures [colspan] { text-align: left; }
.figures [colspan] { color: var(--faint); }
.figures th > small { display: inline; margin-left: .3rem; }
.figures .dead { color: var(--bad); }

.pairs > div { display: flex; justify-content: space-between; gap: 1rem; padding: .25rem 0; }
.pairs dt { overflow-wrap: anywhere; unicode-bidi: isolate; min-width: 0; }
.pairs dd { font-weight: 600; }
.messages { list-style: none; margin-bottom: 0; }
.messages li { padding: .45rem 0; overflow-wrap: anywhere; unicode-bidi: isolate; }
.messages, .pairs { padding-block: .4rem; }
.messages li + li, .pairs > div + div { border-top: 1px solid var(--line); }
.messages .small { display: block; }
#errors .card { border-left: 4px solid var(--fail); }
#errors .card:has(li:nth-child(6)) { max-height: 32rem; overflow-y: auto; }
#skipped .card, #warnings .card { border-left: 4px solid var(--copy); }
pre { margin: .5rem 0 0; padding: .6rem; white-space: pre-wrap; border-radius: 6px;
  font: 12.5px/1.45 ui-monospace, SFMono-Regular, Menlo, "DejaVu Sans Mono", monospace;
  background: var(--paper); }
@media (max-width: 34rem) {
  .figures th > small { display: block; margin: 0; }
  .figures :is(th, td) { padding-inline: .25rem; }
  .lanes small, .axis .minor { display: none; }
}
"""
STYLE = dashboard_html.STYLE + _JOB_STYLE

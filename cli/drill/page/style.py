"""The report's CSS. `TOKENS` are those of the console's style.css, and a test compares the two."""

TOKENS = """
  --bg: light-dark(#f6f7f9, #0e1014);
  --surface: light-dark(#ffffff, #16191f);
  --subtle: light-dark(#f1f3f6, #1e222a);
  --border: light-dark(#e1e4ea, #292e38);
  --text: light-dark(#171a21, #e7e9ee);
  --muted: light-dark(#5a6372, #9ba4b3);
  --accent: light-dark(#3150cc, #8fa6ff);
  --ok: light-dark(#08705a, #4fd1ab);
  --warn: light-dark(#8a5600, #f0b84d);
  --bad: light-dark(#b9252f, #ff8f8a);
  --node-0: light-dark(#0072b2, #4aa3e8);
  --node-1: light-dark(#c47f00, #e9a825);
  --node-2: light-dark(#009670, #2fc39b);
  --node-3: light-dark(#c0659a, #dd8fbb);
  --node-4: light-dark(#3b9bd1, #a5dcfa);
  --node-5: light-dark(#c24e00, #f07a35);
  --node-6: light-dark(#857c00, #ece36a);
  --node-7: light-dark(#3f4652, #b4bac5);
  --sans: system-ui, -apple-system, "Segoe UI", Roboto, "Helvetica Neue", Arial, sans-serif;
  --mono: ui-monospace, "SF Mono", "Cascadia Mono", Menlo, Consolas, "DejaVu Sans Mono", monospace;
"""

_RULES = """
* { box-sizing: border-box; print-color-adjust: exact; }
body { margin: 0; background: var(--bg); color: var(--text); font: 14px/1.5 var(--sans);
  font-variant-numeric: tabular-nums; }
h1, h2, h3, p, dl, dd, ul, pre, figure { margin: 0; padding: 0; }
h1 { font-size: 22px; font-weight: 650; line-height: 1.25; letter-spacing: -0.015em; color: var(--tone); }
h2 { margin-bottom: 8px; font-size: 15px; font-weight: 650; }
h3 { font-size: 13px; font-weight: 600; }
h3, p, dd, li, pre { overflow-wrap: anywhere; }
pre, .details { margin-top: 8px; padding: 10px 12px; border-radius: 6px; background: var(--subtle);
  font: 12px/1.5 var(--mono); white-space: pre-wrap; list-style: none; }
.details li + li { margin-top: 6px; }
header, main { padding: 14px max(12px, min(24px, 3vw), 50% - 560px); }
header { display: flex; flex-wrap: wrap; align-items: baseline; gap: 0 16px; background: var(--surface);
  border-bottom: 1px solid var(--border); }
header b { font-size: 15px; font-weight: 650; }
main { padding-block: 24px 48px; }
main > * + * { margin-top: 16px; }

.ok { --tone: var(--ok); }
.warn { --tone: var(--warn); }
.bad { --tone: var(--bad); }
.muted { --tone: var(--muted); color: var(--muted); }
b.bad { color: var(--bad); }
.card, .figures > div { padding: 16px; border: 1px solid var(--border); border-radius: 8px;
  background: var(--surface); }
.card > h3 { margin-top: 14px; }
.card > p, figcaption p { font-size: 13px; }
.chart + p { margin-top: 12px; }
.verdict { display: grid; grid-template-columns: 44px minmax(0, 1fr); gap: 16px;
  border-color: color-mix(in srgb, var(--tone) 40%, var(--surface));
  background: color-mix(in srgb, var(--tone) 7%, var(--surface)); }
.symbol { height: 44px; border-radius: 50%; background: var(--tone); color: var(--surface);
  font: 700 22px/44px var(--sans); text-align: center; }
dl { display: grid; grid-template-columns: repeat(4, minmax(0, 1fr)); gap: 12px 16px; }
dt, th { color: var(--muted); font-size: 12.5px; font-weight: 500; }
dd { font-weight: 600; }
.figures dd { font-size: 22px; }
table { width: 100%; margin-top: 8px; border-collapse: collapse; font-size: 13.5px; }
th, td { padding: 7px 0; text-align: left; vertical-align: baseline; }
td { border-top: 1px solid var(--border); }
tr > :first-child { width: 104px; }
tr > :last-child { padding-left: 12px; text-align: right; }
.badge { display: inline-flex; gap: 5px; padding: 1px 9px; border-radius: 10px; color: var(--tone);
  background: color-mix(in srgb, var(--tone) 11%, transparent); font-size: 12.5px; font-weight: 600;
  white-space: nowrap; }
figure { display: grid; grid-template-columns: repeat(2, minmax(0, 1fr)); align-items: end; gap: 0 16px;
  margin-top: 14px; padding-top: 12px; border-top: 1px solid var(--border); }
figcaption { grid-column: 1 / -1; }

.legend { display: flex; flex-wrap: wrap; gap: 0 16px; margin-top: 4px; color: var(--muted);
  font-size: 12.5px; list-style: none; }
.legend li { display: flex; align-items: center; gap: 6px; }
.legend i { flex: none; width: 14px; height: 10px; background: var(--paint); }
.legend :is(i.slowest, i.median) { height: 2px; }
.legend i.failed { height: 6px; }
.legend i.injected { width: 0; height: 14px; border-left: 1px dashed var(--bad); }
.chart { margin-top: 8px; padding: 0 8px 0 48px; }
.chart > svg, .marker { display: block; overflow: visible; }
path { fill: var(--paint); vector-effect: non-scaling-stroke; }
text { fill: var(--muted); font-size: 11px; }
.label { font-size: 10px; text-anchor: end; }
.tick, .leader { text-anchor: middle; }
.leader { fill: var(--text); font-size: 9px; }
.grid { stroke: var(--border); }
.led { opacity: 0.5; }
.down { --paint: var(--subtle); }
.outage { --paint: var(--bad); }
.failed { --paint: var(--warn); }
.slowest { --paint: var(--accent); }
.median { --paint: var(--muted); opacity: 0.55; }
.heal { --paint: var(--text); }
.fault { stroke: var(--bad); stroke-width: 2; stroke-linecap: round; }
line.injected { stroke: var(--bad); stroke-dasharray: 3 3; }
.line { fill: none; stroke: var(--paint); stroke-width: 1.5; stroke-linecap: round;
  stroke-linejoin: round; }

@media screen and (max-width: 640px) {
  dl { grid-template-columns: repeat(2, minmax(0, 1fr)); }
  figure { display: block; }
}
@media print {
  :root { color-scheme: light; }
  body { background: none; }
  header, main { padding-inline: 0; }
  .chart, figure, tr, .card:not(:has(figure)) { break-inside: avoid; }
  h2, h3, h2 + p, .legend { break-after: avoid; }
}
"""

_NODES = "".join(f".node-{number} {{ --paint: var(--node-{number}); }}\n" for number in range(8))

STYLE = f"\n:root {{\n  color-scheme: light dark;{TOKENS}}}\n{_NODES}{_RULES}"

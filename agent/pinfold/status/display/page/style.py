"""The inline style sheet and script of the status page. There is no build step and no external asset.

CPU colors come from the topology diagram (`pinfold.topology.display.svg`), so the legend always matches it.
"""

from pinfold.status.display.page import topology_map
from pinfold.topology.display.svg import owner_fills

_LAYOUT = """
*{box-sizing:border-box}
:root{color-scheme:light dark;--paper:#f4f6f9;--card:#fff;--ink:#18212b;--soft:#56616e;--line:#d5dce4;--accent:#0b61c4;
--good:#17692f;--good-bg:#dff3e4;--bad:#a3161c;--bad-bg:#fde7e7;--warn:#7a4b00;--warn-bg:#fdf0d5;--lit:#d6006c}
@media (prefers-color-scheme:dark){:root{--paper:#101419;--card:#181e25;--ink:#e7edf3;--soft:#9dabb9;--line:#2d3742;
--accent:#79b4ff;--good:#86dd9c;--good-bg:#14331d;--bad:#ff9c9c;--bad-bg:#43191c;--warn:#f3c979;--warn-bg:#3b2c0c;--lit:#ff6fb5}}
body{margin:0;background:var(--paper);color:var(--ink);font:15px/1.45 system-ui,-apple-system,'Segoe UI',Roboto,'DejaVu Sans',
sans-serif;-webkit-text-size-adjust:100%}
.skip{position:absolute;left:-999px}.skip:focus{left:8px;top:8px;background:var(--card);padding:8px;z-index:2}
header,main,footer{max-width:1280px;margin:0 auto;padding:0 16px}
header{display:flex;flex-wrap:wrap;gap:4px 14px;align-items:baseline;padding-top:10px;padding-bottom:8px;
position:sticky;top:0;z-index:1;background:var(--paper)}html{scroll-padding-top:56px}main>:first-child{margin-top:0}
h1{font-size:20px;margin:0}h1 span{color:var(--soft);font-weight:400}
h2{font-size:16px;margin:0 0 10px}h3{font-size:14px;margin:0 0 6px}
section{background:var(--card);border:1px solid var(--line);border-radius:10px;padding:14px 16px;margin:12px 0}
a{color:var(--accent)}:focus-visible{outline:2px solid var(--lit);outline-offset:2px;border-radius:3px}
code,.cpus{font-family:ui-monospace,'SF Mono',Menlo,'DejaVu Sans Mono',monospace;font-size:13px}
.soft{color:var(--soft)}.wrap{overflow-wrap:anywhere}p{margin:4px 0}
.pill{display:inline-block;border-radius:99px;padding:1px 10px;font-size:13px;font-weight:600;background:var(--line)}
.good{background:var(--good-bg);color:var(--good)}.bad{background:var(--bad-bg);color:var(--bad)}
.warn{background:var(--warn-bg);color:var(--warn)}
[hidden]{display:none!important}
#find input{font:inherit;font-size:14px;width:15em;max-width:100%;padding:3px 10px;border:1px solid var(--line);border-radius:8px;
background:var(--card);color:var(--ink)}#find output{font-size:13px;color:var(--soft)}
#link{font-size:13px;color:var(--soft);margin-left:auto}#link.lost{color:var(--bad);font-weight:600}
.facts{display:flex;flex-wrap:wrap;gap:2px 20px;padding:0;margin:8px 0 0;list-style:none;font-size:14px}
.facts b{font-weight:600}
.trouble{border-color:var(--bad);border-left-width:5px}.trouble ul{margin:0;padding-left:20px}
.refusal{border-top:1px solid var(--line);padding:9px 0 8px}.refusal:first-of-type{border-top:0;padding-top:0}
.refusal:last-child{padding-bottom:0}.refusal h3{margin:0}.refusal p{margin:2px 0;font-size:14px}
.note{display:inline-block}.note,.refusal summary{font-size:13px;font-weight:400}.refusal summary{color:var(--soft)}
.machine{padding-bottom:4px}.machine~p{font-size:13px}p.refusal{margin:0;font-size:14px}
.legend{display:flex;flex-wrap:wrap;gap:4px 16px;list-style:none;padding:0;margin:0 0 10px;font-size:13px}
.legend li,.who{cursor:default;border-radius:4px}.legend li{display:flex;gap:6px;align-items:center}
.swatch{width:13px;height:13px;flex:none;display:inline-block;vertical-align:-2px}
.swatch rect{stroke:var(--soft);stroke-width:1}
.nodes{display:grid;grid-template-columns:repeat(auto-fit,minmax(min(100%,280px),1fr));gap:8px}
.node-card{border:1px solid var(--line);border-radius:8px;padding:6px 10px;min-width:0;font-size:13px}
.node-card h3{margin:0 0 2px}.unused{color:var(--soft)}
.node-card ul{list-style:none;margin:4px 0 8px;padding:0;font-size:13px}
.node-card li{display:flex;gap:8px;justify-content:space-between}.node-card li span:last-child{text-align:right}
.bar{display:block;width:100%;height:8px;margin:1px 0 4px;border-radius:3px}
.bar rect[class]{stroke:none}.bar .taken{fill:var(--accent)}.bar .rest{fill:var(--line)}
summary{cursor:pointer}summary h2{display:inline}
#more-pods>summary,#more-rejections>summary{padding-top:6px;font-size:14px;color:var(--accent)}
.pods{border-collapse:collapse;table-layout:fixed;width:100%;font-size:14px;line-height:20px}
.pods th,.pods td{text-align:left;padding:2px 12px 2px 0;border-top:1px solid var(--line);white-space:nowrap;overflow:hidden;
text-overflow:ellipsis}.pods thead th{border-top:0;font-size:12px;color:var(--soft);font-weight:600}
.pods tbody th{font-weight:400}.pods a{text-decoration:none}.pods a:hover{text-decoration:underline}
.name-start{display:inline-block;max-width:calc(100% - 18px - 5.2em);overflow:hidden;text-overflow:ellipsis;vertical-align:bottom;
text-decoration:inherit}.pods td.state-column{white-space:normal}
.pods .pill{font-size:12px;line-height:17px;padding:0 8px;border-radius:9px;max-width:100%;overflow-wrap:anywhere}
.pod-column{width:var(--name-width)}.cpus-column{width:13%}.numa-column{width:6%}.memory-column{width:10%}.state-column{width:14%}
.qos-column{width:10%}td.cpus-column{font-family:ui-monospace,Menlo,'DejaVu Sans Mono',monospace;font-size:13px}
.cpus-column .words{font-family:system-ui,sans-serif;white-space:normal}
[data-cpus]{transition:background .1s}[data-cpus].on{background:color-mix(in srgb,var(--lit) 16%,transparent)}
rect.idle{fill-opacity:.3}rect.idle+text{text-decoration:line-through}
.map rect.awaited:not(.lit),svg.swatch rect.awaited{fill-opacity:.3;stroke:#e08a00;stroke-width:4;stroke-dasharray:none}
.bar rect.shared.awaited{fill:#e08a00}
.map rect.cpu{transition:opacity .12s}
.focused .map rect.cpu:not(.lit){opacity:.22}
.map rect.lit{stroke:var(--lit);stroke-width:3;stroke-dasharray:none}
pre{white-space:pre-wrap;overflow-wrap:anywhere;font:13px/1.5 ui-monospace,Menlo,'DejaVu Sans Mono',monospace;margin:0}
footer{padding-bottom:26px;font-size:13px;color:var(--soft)}
@media (max-width:640px){header,main,footer{padding-left:10px;padding-right:10px}section{padding:12px}
header{position:static}#find{order:1;width:100%}#find input{width:100%}.help{display:none}
.nodes:has(>:nth-child(3)){grid-template-columns:none;grid-auto-flow:column;grid-auto-columns:80%;overflow-x:auto}
.numa-column,.containers-column,.memory-column,.reason-column{display:none}
.pods th:has(.namespace){position:relative;padding-top:14px}
.namespace{position:absolute;top:2px;max-width:calc(100% - 22px);
font-size:10px;line-height:12px;color:var(--soft);overflow:hidden;text-overflow:ellipsis}
.pod-column{width:50%}.cpus-column,.qos-column{width:24%}.state-column{width:26%}
.pods,td.cpus-column{font-size:12px}.pods th,.pods td{padding-right:4px}.pods .pill{padding:0 5px;font-size:11px}}
@media (prefers-reduced-motion:reduce){*{transition:none!important}}
@media print{#link,.skip{display:none}section{break-inside:avoid}}
"""

STYLE = _LAYOUT.strip().replace("\n", "") + topology_map.STYLE + owner_fills(".swatch", ".bar")

SCRIPT = """
'use strict';
(() => {
  const main = document.querySelector('main'), link = document.getElementById('link');
  let tag = main.dataset.tag, pinned = null, pinnedCpu = null;
  const cpusOf = list => {
    const ids = new Set();
    for (const part of list.split(',')) {
      const [low, high] = part.split('-').map(Number);
      if (part) for (let id = low; id <= (high ?? low); id++) ids.add(id);
    }
    return ids;
  };
  const show = (ids, source) => {
    main.classList.toggle('focused', ids !== null);
    for (const square of main.querySelectorAll('rect.cpu'))
      square.classList.toggle('lit', ids !== null && ids.has(Number(square.dataset.cpu)));
    for (const row of main.querySelectorAll('[data-cpus]')) row.classList.toggle('on', row === source);
  };
  const showCpu = id => {
    let widest = new Set([id]), least = Infinity;
    const holders = [...main.querySelectorAll('[data-cpus]')].filter(row => cpusOf(row.dataset.cpus).has(id));
    for (const row of holders) {
      const ids = cpusOf(row.dataset.cpus);
      if (ids.size < least) { least = ids.size; widest = ids; }
    }
    show(widest, null);
    for (const row of holders) row.classList.add('on');
  };
  const keyed = key => [...main.querySelectorAll('[data-key]')].find(row => row.dataset.key === key);
  const rest = () => {
    const row = pinned === null ? null : keyed(pinned);
    if (row) show(cpusOf(row.dataset.cpus), row);
    else if (pinnedCpu !== null) showCpu(pinnedCpu);
    else show(null, null);
  };
  const at = target => target instanceof Element && {row: target.closest('[data-cpus]'), cpu: target.closest('rect.cpu')};
  const point = event => {
    const found = at(event.target);
    if (found && found.row) show(cpusOf(found.row.dataset.cpus), found.row);
    else if (found && found.cpu) showCpu(Number(found.cpu.dataset.cpu));
    else rest();
  };
  for (const kind of ['mouseover', 'focusin']) main.addEventListener(kind, point);
  for (const kind of ['mouseleave', 'focusout']) main.addEventListener(kind, rest);
  main.addEventListener('click', event => {
    const found = at(event.target);
    if (!found || event.target.closest('a')) return;
    const key = found.row ? found.row.dataset.key : null, cpu = found.cpu ? Number(found.cpu.dataset.cpu) : null;
    const same = key === pinned && cpu === pinnedCpu;
    pinned = same ? null : key;
    pinnedCpu = same ? null : cpu;
    rest();
  });
  const find = document.getElementById('find'), input = find.querySelector('input'), count = find.querySelector('output');
  const expanded = new Set();
  const filter = () => {
    const words = input.value.toLowerCase().split(/\\s+/).filter(word => word), all = new Set(), left = new Set();
    for (const part of main.querySelectorAll('[data-pod]')) {
      part.hidden = !words.every(word => part.dataset.words.includes(word));
      all.add(part.dataset.pod);
      if (!part.hidden) left.add(part.dataset.pod);
    }
    for (const fold of main.querySelectorAll('details:has([data-pod])')) {  // expand a list for as long as it has a match
      const matches = words.length > 0 && fold.querySelector('[data-pod]:not([hidden])') !== null;
      if (matches && !fold.open) { fold.open = true; expanded.add(fold.id); }
      if (!matches && expanded.delete(fold.id)) fold.open = false;
    }
    count.textContent = words.length ? `${left.size} of ${all.size} pods` : '';
    find.hidden = all.size === 0 && !words.length;
    return words.length && left.size === 1 ? main.querySelector('[data-pod][data-cpus]:not([hidden])') : null;
  };
  const typed = () => {  // highlight the CPUs if exactly one pod matches
    pinned = filter()?.dataset.key ?? null;
    pinnedCpu = null;
    rest();
  };
  input.addEventListener('input', typed);
  document.addEventListener('keydown', event => {
    if (event.key === 'Escape') { input.value = ''; typed(); }
    if (event.key === '/' && document.activeElement !== input) { event.preventDefault(); input.focus(); }
  });
  const put = (text, fresh) => {
    const focus = main.contains(document.activeElement) ? document.activeElement.dataset.key : undefined;
    const folds = new Map([...main.querySelectorAll('details')].map(fold => [fold.id, fold.open]));
    const strips = () => [...main.querySelectorAll('.map > .boxes, .nodes')], across = strips().map(strip => strip.scrollLeft);
    main.innerHTML = text;
    strips().forEach((strip, index) => { strip.scrollLeft = across[index] ?? 0; });
    tag = fresh;
    for (const fold of main.querySelectorAll('details')) fold.open = folds.get(fold.id) ?? fold.open;
    filter();
    rest();
    if (focus !== undefined) keyed(focus)?.focus({preventScroll: true});
  };
  const poll = async () => {
    try {
      const response = await fetch('live?seen=' + encodeURIComponent(tag),
        {cache: 'no-store', signal: AbortSignal.timeout(8000)});
      if (response.status === 200) put(await response.text(), response.headers.get('X-Pinfold-Tag'));
      else if (response.status !== 204) throw new Error(response.status);
      link.textContent = 'live';
      link.className = '';
    } catch (error) {
      if (!link.className) link.textContent = 'agent unreachable since ' + new Date().toLocaleTimeString();
      link.className = 'lost';
    }
    setTimeout(poll, document.hidden ? 10000 : 2000);
  };
  filter();
  setTimeout(poll, 1000);
})();
""".strip()

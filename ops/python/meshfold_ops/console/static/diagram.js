// Boxes in groups, with lines between them. The layout changes only when boxes, their rows or lines come or go.
import { html, useMemo, useState } from "./vendor/preact.js";
import { graphlib, layout } from "./vendor/dagre.js";
import { clip } from "./format.js";
import { ICONS } from "./parts.js";

const [WIDTH, HEIGHT, LABEL_WIDTH, LABEL_HEIGHT] = [168, 54, 80, 22];
/** A box grows by this much for each of its `rows`. A row is a text, or a name, a value and optionally a tone. */
const ROW_HEIGHT = 17;
const CHAR_WIDTH = 6.2;
const sizeOf = (box) => ({ width: box.width ?? WIDTH, height: HEIGHT + ROW_HEIGHT * (box.rows?.length ?? 0) });
/** Further lines are drawn directly and without a label: the layout would take seconds. */
const ROUTED_MAX = 80;

function arrange(boxes, lines) {
  const graph = new graphlib.Graph({ compound: true });
  graph.setGraph({ rankdir: "LR", nodesep: 34, edgesep: 16, ranksep: lines.some((line) => line.label) ? 66 : 52, marginx: 20, marginy: 24 });
  for (const box of boxes) {
    const { id, group } = box;
    graph.setNode(`box ${id}`, sizeOf(box));
    if (group) graph.setNode(`group ${group}`, {}).setParent(`box ${id}`, `group ${group}`);
  }
  for (const { from, to, label } of lines.slice(0, ROUTED_MAX)) {
    graph.setEdge(`box ${from}`, `box ${to}`, label ? { width: LABEL_WIDTH, height: LABEL_HEIGHT, labelpos: "c" } : {});
  }
  layout(graph);
  return graph;
}

/** A smooth curve through the points, level at each of them. */
function curve(points) {
  const bends = points.slice(1).map((to, place) => {
    const [from, middle] = [points[place], (points[place].x + to.x) / 2];
    return `C${middle},${from.y} ${middle},${to.y} ${to.x},${to.y}`;
  });
  return `M${points[0].x},${points[0].y}${bends.join("")}`;
}

function drawLine(graph, line) {
  const [from, to] = [graph.node(`box ${line.from}`), graph.node(`box ${line.to}`)];
  const routed = graph.edge(`box ${line.from}`, `box ${line.to}`);
  const isLabelled = Boolean(routed && line.label);
  const between = routed?.points.slice(1, -1) ?? [];
  const way = to.x >= from.x ? 1 : -1;
  const port = (box, near, side) => ({ x: box.x + (side * box.width) / 2, y: box.y + Math.max(-18, Math.min(18, (near.y - box.y) / 4)) });
  const [start, end] = [port(from, between[0] ?? to, way), port(to, between.at(-1) ?? from, -way)];
  const shift = (point, by) => ({ x: point.x + way * by, y: point.y });
  const apart = ({ x }) => Math.abs(x - start.x) > 40 && Math.abs(x - end.x) > 40 && !(isLabelled && Math.abs(x - routed.x) <= LABEL_WIDTH);
  const label = isLabelled ? [shift(routed, 8 - LABEL_WIDTH / 2), shift(routed, LABEL_WIDTH / 2 - 8)] : [];
  const clear = [...between.filter(apart), ...label].sort((a, b) => way * (a.x - b.x));
  return html`
    <g class="line ${line.tone}" key="${line.from} ${line.to}">
      <title>${line.about}</title>
      <path class="wire" d=${curve([start, ...clear, shift(end, -8)])} stroke-width=${line.width} />
      <path class="arrow" d="M${end.x},${end.y}l${-9 * way},-6v12z" />
      ${isLabelled && html`
        <a href=${line.href} aria-label=${line.about} transform="translate(${routed.x - LABEL_WIDTH / 2} ${routed.y - LABEL_HEIGHT / 2})">
          <rect width=${LABEL_WIDTH} height=${LABEL_HEIGHT} rx="11" />
          ${line.icon && html`<path class="icon ${line.icon}" d=${ICONS[line.icon]} transform="translate(8 4) scale(.8)" />`}
          <text x=${LABEL_WIDTH / 2 + (line.icon ? 7 : 0)} y="15">${line.label}</text>
        </a>`}
    </g>`;
}

function drawRow(row, place, width) {
  const [y, chars] = [42 + ROW_HEIGHT * (place + 1), Math.floor((width - 26) / CHAR_WIDTH)];
  if (!Array.isArray(row)) return html`<text x="13" y=${y}>${clip(row, chars + 2)}</text>`;
  const [name, value, tone] = row;
  const shown = clip(name, Math.max(Math.floor(chars / 2), chars - value.length - 1));
  return html`<text class=${tone} x="13" y=${y}>${shown}</text><text class="value ${tone}" x=${width - 13} y=${y}>${clip(value, chars - shown.length - 1)}</text>`;
}

function drawBox(graph, box) {
  const { x, y, width, height } = graph.node(`box ${box.id}`);
  const { rows = [] } = box;
  const more = Math.floor((width - WIDTH) / 8);
  return html`
    <a class="box ${box.tone} ${box.kind}" key=${box.id} href=${box.href} transform="translate(${x - width / 2} ${y - height / 2})">
      <title>${[`${box.title}: ${box.detail}`, ...rows.map((row) => [row].flat().slice(0, 2).join(" "))].join("\n")}</title>
      ${(box.many ? [10, 5, 0] : [0]).map((by) => html`<rect x=${by} y=${by} width=${width - 2 * by} height=${height} rx="10" />`)}
      <circle cx="17" cy="19" r="4" />
      <text x="28" y="24" class="title">${clip(box.title, more + (box.icon ? 14 : 16))}</text>
      <text x="13" y="42">${clip(box.detail, 25 + more)}</text>
      ${rows.map((row, place) => drawRow(row, place, width))}
      ${box.icon && html`<path class="icon ${box.icon}" d=${ICONS[box.icon]} transform="translate(${width - 26} 10)" />`}
    </a>`;
}

function drawGroup(graph, name) {
  const { x, y, width, height } = graph.node(`group ${name}`);
  return html`
    <g class="group" transform="translate(${x - width / 2} ${y - height / 2 - 4})">
      <rect width=${width} height=${height - 4} rx="14" /><text x="18" y="19">${clip(name, Math.floor(width / 8))}</text>
    </g>`;
}

export function Diagram({ label, boxes, lines: wanted }) {
  const [whole, setWhole] = useState(false);
  const known = new Set(boxes.map((box) => box.id));
  const lines = wanted.filter(({ from, to }) => known.has(from) && known.has(to));
  const shape = JSON.stringify([boxes.map((box) => [box.id, box.group, sizeOf(box)]), lines.map((line) => [line.from, line.to, !line.label])]);
  const graph = useMemo(() => arrange(boxes, lines), [shape]);
  const { width, height } = graph.graph();
  const style = whole ? { maxHeight: "72vh" } : { minWidth: `${width * 0.72}px`, maxWidth: `${width * 1.2}px` };
  return html`
    <div class="diagram">
      <div class="scroll" tabindex="0">
        <svg viewBox="0 0 ${width} ${height}" style=${style} role="group" aria-label=${label}>
          ${[...new Set(boxes.map((box) => box.group))].filter(Boolean).map((name) => drawGroup(graph, name))}
          ${lines.map((line) => drawLine(graph, line))}
          ${boxes.map((box) => drawBox(graph, box))}
        </svg>
      </div>
      <button aria-pressed=${whole} onClick=${() => setWhole(!whole)}>Fit</button>
    </div>`;
}

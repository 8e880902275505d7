// Draws the stages of a pipeline, the actors of a network and the parts of a gateway file, as `drawing.py` describes them.
import { html } from "./vendor/preact.js";
import { Diagram } from "./diagram.js";
import { count, href, plural, short } from "./format.js";

const [STAGE_WIDTH, ROUTE_WIDTH, VALUES_WIDTH] = [156, 168, 228];
const TONES = { running: "good", connected: "good", connecting: "warn", retrying: "warn", stopped: "bad" };
const LEGEND = "Stages and actors count their events in and out since their last start or rewind. A dash means that the number is not known.";
const known = (number) => (number === null ? "–" : number < 1e6 ? count(number) : short(number));
const drops = ({ dropped }) => Object.entries(dropped).map(([reason, number]) => [reason.replace("dead_letter", "dead letters"), known(number), "warn"]);

function valuesOf({ values, keys }) {
  if (!values.length) return ["no value yet"];
  return [...values.flatMap(({ key, value, marks }) => [[key ?? "", value], ...marks.map((mark) => ["", mark, "warn"])]), ...(keys > values.length ? [`and ${count(keys - values.length)} more`] : [])];
}

function routeBox(box, local) {
  const rows = [...(local.has(box.route) ? ["stored only on this node"] : []), ...drops(box), ...(box.values ? valuesOf(box.values) : [])];
  return { rows, width: box.values ? VALUES_WIDTH : ROUTE_WIDTH, icon: "routes", tone: "plain", href: href("route", box.route) };
}

function stageBox(box) {
  const { kind, status, failed } = box;
  const losses = [...drops(box), ...(failed ? [["failed", known(failed), "warn"]] : [])];
  const counts = { source: [["read", box.emitted]], sink: [...(box.received === null ? [] : [["in", box.received]]), ["written", box.emitted]] }[kind]
    ?? [["in", box.received], [kind === "handler" || kind === "queue" ? "handled" : "out", box.emitted]];
  const state = Object.entries(box.state).map(([unit, number], place) => [place ? "" : "state", plural(number, unit)]);
  const tone = kind === "stage" ? "good" : TONES[status] ?? "plain";
  return {
    detail: [kind, box.detail, kind !== "stage" && TONES[status] !== "good" && (status ?? "not known")].filter(Boolean).join(" · "),
    rows: [...counts.map(([name, number]) => [name, known(number)]), ...losses, ...state],
    width: kind === "stage" ? STAGE_WIDTH : ROUTE_WIDTH,
    tone: tone === "good" && losses.length ? "warn" : tone,
  };
}

export function Stages({ label, drawing, mesh }) {
  const local = new Set(mesh.nodes.flatMap((node) => node.shares).filter((row) => row.stays_on_node).map((row) => row.route));
  const all = Object.entries(drawing.boxes);
  const hasGroups = new Set(all.map(([, box]) => box.group).filter(Boolean)).size > 1;
  const boxes = all.map(([id, box]) => ({
    id, kind: box.kind, title: box.title, detail: box.detail, group: hasGroups ? box.group : "", ...(box.kind === "route" ? routeBox(box, local) : stageBox(box)),
  }));
  const lines = Object.values(drawing.lines).map(({ source, target, queued }) => ({
    from: source,
    to: target,
    width: 2,
    tone: queued ? "warn" : "good",
    label: queued ? `${short(queued)} queued` : "",
    about: `${drawing.boxes[source]?.title} to ${drawing.boxes[target]?.title}: ${queued} queued`,
  }));
  return html`
    <${Diagram} label=${label} boxes=${boxes} lines=${lines} />
    ${boxes.some(({ kind }) => kind === "stage" || kind === "actor") && html`<p class="legend">${LEGEND}</p>`}`;
}

// Machines, their nodes, and the routes between them.
import { html } from "../vendor/preact.js";
import { Diagram } from "../diagram.js";
import { count, href, plural, rate, sum } from "../format.js";
import { backlogTone } from "../model.js";
import { Card, Figures, Head, Icon } from "../parts.js";

function box(node) {
  const work = [node.voter && "voter", node.shares.length && `shares ${node.shares.length}`, node.readings.length && `reads ${node.readings.length}`];
  const detail = node.leads.length ? `leads ${node.leads.join(", ")}` : work.filter(Boolean).join(" · ") || "no routes";
  return {
    id: node.name,
    title: node.name,
    detail: node.silent ? "does not answer" : detail,
    group: [node.status?.site !== "local" && node.status?.site, node.status?.host].filter(Boolean).join(" / "),
    icon: node.leads.length > 0 && "leader",
    tone: node.silent ? "bad" : node.status?.problems.length ? "warn" : "good",
    href: node.silent ? "#/health" : href("routes", node.name),
  };
}

function line(link, shares = []) {
  const known = shares.filter((row) => link.routes.has(row.route));
  const plain = known.filter((row) => row.secrecy === "none").length;
  return {
    ...link,
    label: rate(link.rate),
    width: Math.min(9, 1 + 1.8 * Math.log10(1 + link.rate)).toFixed(1),
    tone: backlogTone(link),
    icon: plain ? "open" : known.length === link.routes.size && "access",
    href: href("routes", `${link.from} ${link.to}`),
    about: `${link.from} to ${link.to}: ${plural(link.routes.size, "route")}${plain ? `, ${plain} in plaintext` : ""}, ${count(link.pending)} waiting`,
  };
}

export function MapView({ mesh }) {
  const total = (field) => sum(mesh.nodes, (node) => sum(node.readings, (reading) => reading[field]));
  const shares = new Map(mesh.nodes.map((node) => [node.name, node.shares]));
  const lines = mesh.nodes.flatMap((node) => node.links).map((link) => line(link, shares.get(link.from)));
  const figures = [
    ["Nodes that answer", `${mesh.nodes.length - mesh.silent.length} of ${mesh.nodes.length}`, mesh.silent.length && "bad"],
    ["Shared routes", count(new Set([...shares.values()].flat().map((row) => row.route)).size)],
    ["Events delivered", rate(total("rate"))],
    ["Waiting", count(total("pending"))],
    ["Lost, with a reason", count(total("lost")), total("lost") && "warn"],
    ["Unexplained", count(total("unexplained")), total("unexplained") && "bad"],
  ];
  return html`
    <${Head} title="Map" about="Who sends events to whom. Choose a node or a line to see its routes." />
    <${Figures} items=${figures} />
    <${Card} title="Machines and nodes">
      <${Diagram} label="Map of the mesh" boxes=${mesh.nodes.map(box)} lines=${lines} />
      <p class="legend">
        <span>Wider lines carry more</span>
        <span><i class="good" />keeps up</span><span><i class="warn" />1 s behind</span><span><i class="bad" />10 s behind</span>
        <span><${Icon} name="access" />encrypted</span><span class="warn"><${Icon} name="open" />some plaintext</span>
        <span><${Icon} name="leader" />leader</span>
      </p>
    <//>`;
}

// Machines, their nodes, and the routes between them.
import { html, useMemo } from "../vendor/preact.js";
import { useWatch } from "../api.js";
import { Diagram } from "../diagram.js";
import { count, href, plural, rate, sum } from "../format.js";
import { backlog, backlogTone, linksOf, waitingOf } from "../model.js";
import { Card, Figures, Head, Icon, SITE_TONES, age } from "../parts.js";

const width = (hz) => Math.min(9, 1 + 1.8 * Math.log10(1 + hz)).toFixed(1);

function box(node) {
  const work = [node.voter && "voter", node.links && "links", node.shares.length && `shares ${node.shares.length}`, node.readings.length && `reads ${node.readings.length}`];
  const detail = node.leads.length ? `leads ${node.leads.join(", ")}` : work.filter(Boolean).join(" · ") || "no routes";
  return {
    id: node.name,
    title: node.name,
    detail: node.silent ? "does not answer" : detail,
    group: [node.status?.site !== "local" && node.status?.site, node.status?.host].filter(Boolean).join(" / "),
    icon: node.leads.length > 0 && "leader",
    tone: node.silent ? "bad" : node.troubled ? "warn" : "good",
    href: node.silent ? "#/health" : href("routes", node.name),
  };
}

function line(link, shares = []) {
  const known = shares.filter((row) => link.routes.has(row.route));
  const plain = known.filter((row) => row.secrecy === "none").length;
  return {
    ...link,
    label: rate(link.rate),
    width: width(link.rate),
    tone: backlogTone(link),
    icon: plain ? "open" : known.length === link.routes.size && "access",
    href: href("routes", `${link.from} ${link.to}`),
    about: `${link.from} to ${link.to}: ${plural(link.routes.size, "route")}${plain ? `, ${plain} in plaintext` : ""}, waiting: ${backlog([link])}`,
  };
}

const siteBoxes = ({ links }) => links.sites.map(({ link }) => ({
  id: `site ${link.site}`, title: link.site, detail: `site · ${link.state}`, icon: "site", tone: SITE_TONES[link.state], href: "#/health",
}));

/** A line for each direction of the link to one site. */
function linesAcross(name, { link, rates }) {
  const ways = [["out", link.outgoing], ["in", link.incoming]];
  const used = ways.filter(([, sums]) => sums.routes);
  return (used.length ? used : ways.slice(0, 1)).map(([way, sums]) => {
    const [from, to] = way === "out" ? [name, `site ${link.site}`] : [`site ${link.site}`, name];
    const about = `${way === "out" ? "To" : "From"} ${link.site}: ${plural(sums.routes, "route")}, ${count(sums.backlog)} waiting`;
    const hz = rates[way];
    return { from, to, about, label: hz === undefined ? "…" : rate(hz), width: width(hz ?? 0), tone: SITE_TONES[link.state], icon: "access", href: "#/health" };
  });
}

/** The lines to all sites, and thin ones from the owners of the routes that leave. */
function siteLines({ name, links }, nodes) {
  const leaving = new Set(links.leaving);
  const feeding = nodes.filter((node) => node.name !== name && node.shares.some((row) => leaving.has(row.route)));
  const stored = (node) => ({ from: node.name, to: name, label: "stored", width: 1, tone: "plain", about: `${name} reads routes of ${node.name} from the broker's store` });
  return [...links.sites.flatMap((site) => linesAcross(name, site)), ...feeding.map(stored)];
}

export function MapView({ mesh }) {
  useWatch(() => ["map"]);
  const totals = mesh.nodes.map((node) => node.totals).filter(Boolean);
  const total = (field) => sum(totals, (one) => one[field]);
  const shares = new Map(mesh.nodes.map((node) => [node.name, node.shares]));
  const shared = useMemo(() => new Set([...shares.values()].flat().map((row) => row.route)).size, [...shares.values()]);
  const ends = mesh.nodes.filter((node) => node.links);
  const lines = [...ends.flatMap((end) => siteLines(end, mesh.nodes)), ...mesh.nodes.flatMap(linksOf).map((link) => line(link, shares.get(link.from)))];
  const figures = [
    ["Nodes that answer", `${mesh.nodes.length - mesh.silent.length} of ${mesh.nodes.length}`, mesh.silent.length && "bad"],
    ["Shared routes", count(shared)],
    ["Events delivered", rate(total("rate_hz"))],
    ["Waiting", backlog(totals.map(waitingOf))],
    ["Lost, with a reason", count(total("lost")) + (total("unknown_tail") ? " + ?" : ""), total("lost") && "warn"],
    ["Unexplained", count(total("unexplained")), total("unexplained") && "bad"],
  ];
  return html`
    <${Head} title="Map" about="Who sends events to whom. Choose a node or a line to see its routes.">
      ${totals.length > 0 && html`<p>Age of the counters: ${age(mesh, totals)}</p>`}
    <//>
    <${Figures} items=${figures} />
    <${Card} title="Machines, nodes and sites">
      <${Diagram} label="Map of the mesh" boxes=${[...mesh.nodes.map(box), ...ends.flatMap(siteBoxes)]} lines=${lines} />
      <p class="legend">
        <span>Wider lines carry more</span>
        <span><i class="good" />keeps up</span><span><i class="warn" />1 s behind</span><span><i class="bad" />10 s behind</span>
        <span><${Icon} name="access" />encrypted</span><span class="warn"><${Icon} name="open" />some plaintext</span>
        <span><${Icon} name="leader" />leader</span><span><${Icon} name="site" />another site</span>
      </p>
    <//>`;
}

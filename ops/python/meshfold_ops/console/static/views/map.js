// Machines, their nodes, and the routes between them.
import { html, useMemo, useState } from "../vendor/preact.js";
import { useWatch } from "../api.js";
import { Diagram } from "../diagram.js";
import { fleetsOfNodes, fleetsOfSites } from "../fleets.js";
import { byName, count, href, plural, rate, short, sum } from "../format.js";
import { age, figure, unknown } from "../freshness.js";
import { backlog, backlogTone, fleetLinksOf, linksOf, useRoutes, waitingOf } from "../model.js";
import { lastSeenOf, revisionOf, revisionsOf, rolloutOf, stateOf, statesOf, toneOf } from "../nodes.js";
import { Card, Metrics, Head, Icon, SITE_TONES } from "../parts.js";

const width = (hz) => Math.min(9, 1 + 1.8 * Math.log10(1 + hz)).toFixed(1);
const [REVISIONS_MAX, FLEET_WIDTH] = [3, 200];
const TONES = ["bad", "warn", "plain", "good"];
const worst = (tones) => TONES.find((tone) => tones.includes(tone));
const machineOf = ({ status }) => [status?.site !== "local" && status?.site, status?.host].filter(Boolean).join(" / ");
const sharedBy = (node) => node.shares.filter((row) => !row.stays_on_node);
const routesOf = (node) => [sharedBy(node).length && `shares ${sharedBy(node).length}`, node.readings.length && `reads ${node.readings.length}`];
const joined = (texts) => texts.filter(Boolean).join(" · ");
const distinct = (fleets) => [...new Set(fleets.values())];
const countOf = (nodes, field) => sum(nodes, (node) => node.counts[field]);

/** The rows of a box about the events that its nodes have not processed. */
function lossesOf(nodes) {
  const [late, dropped, dead] = ["late", "dropped", "dead"].map((field) => countOf(nodes, field));
  const isStale = nodes.some((node) => node.counted?.isLast && node.counts.dropped + node.counts.dead > 0);
  return [["late", late], ["other drops", dropped - late], ["dead letters", dead]]
    .filter(([, number]) => number > 0)
    .map(([name, number]) => [isStale ? `${name} (stale)` : name, short(number), "warn"]);
}

function pageOf(node) {
  if (node.silent) return "#/health";
  if (node.counts.tasks || node.offline) return href("consumers", node.name);
  return node.troubled ? "#/problems" : href(revisionOf(node) ? "consumers" : "routes", node.name);
}

function nodeBox(node) {
  const roles = joined([node.voter && "voter", node.links && "links", ...routesOf(node)]) || "no routes";
  const detail = node.leads.length ? `leads ${node.leads.join(", ")}` : roles;
  return {
    id: node.name,
    title: node.name,
    detail: node.silent ? "not responding" : node.offline ? "offline" : detail,
    rows: [lastSeenOf(node), revisionOf(node), rolloutOf(node), ...lossesOf([node])].filter(Boolean),
    group: machineOf(node),
    icon: node.leads.length > 0 && "leader",
    tone: toneOf(node),
    href: pageOf(node),
  };
}

function fleetBox({ id, title, members }) {
  const [state = routesOf(members[0]).find(Boolean), ...more] = statesOf(members);
  const machines = new Set(members.map(machineOf).filter(Boolean));
  return {
    id,
    title,
    detail: joined([plural(members.length, "node"), state]),
    rows: [...more, ...revisionsOf(members).slice(0, REVISIONS_MAX), ...lossesOf(members)],
    group: machines.size === 1 ? [...machines][0] : "",
    many: true,
    width: FLEET_WIDTH,
    tone: members.every((node) => node.offline) ? "plain" : worst(members.filter((node) => !node.offline).map(toneOf)),
    href: href("health", title),
  };
}

const tile = (node) => html`
  <a class="tile ${toneOf(node)}" key=${node.name} href=${href("consumers", node.name)} title=${node.rejected}>
    <b>${node.name}</b>
    <span>${joined([stateOf(node), revisionOf(node)])}</span>
    ${[lastSeenOf(node), rolloutOf(node)].filter(Boolean).map((text) => html`<span>${text}</span>`)}
  </a>`;

/** The nodes of a box, one by one. They are drawn only while it is expanded. */
function Fleet({ title, members }) {
  const [open, setOpen] = useState(false);
  return html`
    <details class="card fleet" onToggle=${({ target }) => setOpen(target.open)}>
      <summary><b>${title}</b> ${joined([plural(members.length, "node"), ...statesOf(members), ...revisionsOf(members)])}</summary>
      ${open && html`<div class="tiles">${members.map(tile)}</div>`}
    </details>`;
}

/** One line for the links between two boxes. `filterOf` gives the word that finds the routes of a node's box. */
function line(links, secrecies, filterOf) {
  const routes = [...new Set(links.flatMap((link) => [...link.routes]))];
  const plain = routes.filter((route) => secrecies.get(route) === "none").length;
  const [hz, loses] = [sum(links, (link) => link.rate), links.some((link) => link.loses)];
  const [from, to] = [links[0].from, links[0].to].map(filterOf);
  return {
    label: rate(hz),
    width: width(hz),
    tone: worst([...links.map(backlogTone), loses && "warn"]),
    icon: plain ? "open" : routes.every((route) => secrecies.get(route)) && "access",
    href: href("routes", `${from} ${to}`),
    about: `${from} to ${to}: ${plural(routes.length, "route")}${plain ? `, ${plain} in plaintext` : ""}, lag: ${backlog(links)}${loses ? ", has lost events" : ""}`,
  };
}

function siteBox({ id, title, sites }) {
  const states = sites.map(({ link }) => link.state);
  const tone = worst(states.map((state) => SITE_TONES[state]));
  const state = states.find((other) => SITE_TONES[other] === tone);
  if (sites.length === 1) return { id, title, detail: `site · ${state}`, icon: "sites", tone, href: href("sites", title) };
  const detail = `${sites.length} sites · ${states.filter((other) => other === state).length} ${state}`;
  return { id, title, detail, icon: "sites", many: true, tone, href: "#/sites" };
}

/** A line for each direction of the links to the sites of one box. */
function linesAcross(name, place) {
  const { id, title, tone, href: url } = siteBox(place);
  const ways = [["out", "outgoing"], ["in", "incoming"]].map(([way, field]) => [way, place.sites.map(({ link }) => link[field])]);
  const used = ways.filter(([, sums]) => sums.some((totals) => totals.routes));
  return (used.length ? used : ways.slice(0, 1)).map(([way, sums]) => {
    const [from, to] = way === "out" ? [name, id] : [id, name];
    const about = `${way === "out" ? "To" : "From"} ${title}: ${plural(sum(sums, (totals) => totals.routes), "route")}, ${count(sum(sums, (totals) => totals.backlog))} waiting`;
    const hz = sum(place.sites, ({ rates }) => rates[way]);
    return { from, to, about, label: Number.isNaN(hz) ? "…" : rate(hz), width: width(hz || 0), tone, icon: "access", href: url };
  });
}

/** The boxes of the sites, the lines to them, and thin ones from the owners of the routes that leave. */
function sitesOf({ name, links }, nodes, boxOf) {
  const fleets = fleetsOfSites(links.sites.map(({ link }) => link.site).sort(byName));
  const places = [...Map.groupBy(links.sites, ({ link }) => fleets.get(link.site)?.title ?? link.site)].map(([title, sites]) => ({ id: `site ${title}`, title, sites }));
  const leaving = new Set(links.leaving);
  const feeding = nodes.filter((node) => node.name !== name && node.shares.some((row) => leaving.has(row.route)));
  const stored = (from) => ({ from, to: name, label: "stored", width: 1, tone: "plain", about: `${name} reads these routes from the broker's store` });
  const lines = [...places.flatMap((place) => linesAcross(name, place)), ...[...new Set(feeding.map((node) => boxOf(node.name)))].map(stored)];
  return { boxes: places.map(siteBox), lines };
}

function drawingOf(mesh, routes, fleets) {
  const { nodes } = mesh;
  const secrecies = new Map(routes.map((route) => [route.name, route.secrecy]));
  const boxOf = (name) => fleets.get(name)?.id ?? name;
  const filterOf = (name) => fleets.get(name)?.prefix ?? name;
  const between = [...nodes.flatMap(linksOf), ...fleetLinksOf(mesh, routes)].filter((link) => boxOf(link.from) !== boxOf(link.to));
  const lines = [...Map.groupBy(between, (link) => `${boxOf(link.from)}>${boxOf(link.to)}`).values()]
    .map((links) => ({ from: boxOf(links[0].from), to: boxOf(links[0].to), ...line(links, secrecies, filterOf) }));
  const sites = nodes.filter((node) => node.links).map((end) => sitesOf(end, nodes, boxOf));
  return {
    boxes: [...nodes.filter((node) => !fleets.has(node.name)).map(nodeBox), ...distinct(fleets).map(fleetBox), ...sites.flatMap((drawn) => drawn.boxes)],
    lines: [...sites.flatMap((drawn) => drawn.lines), ...lines],
  };
}

export function MapView({ mesh }) {
  const routes = useRoutes(mesh);
  // The totals of a node have nothing for these routes.
  const watched = routes.filter((route) => route.matches && route.readings.some((reading) => !reading.producers.length));
  useWatch(["map", ...watched.map((route) => route.name)]);
  const fleets = fleetsOfNodes(mesh.nodes);
  const offline = mesh.nodes.filter((node) => node.offline).length;
  const totals = mesh.nodes.map((node) => node.totals).filter(Boolean);
  const total = (field) => sum(totals, (row) => row[field]);
  const shares = mesh.nodes.map((node) => node.shares);
  const shared = useMemo(() => new Set(mesh.nodes.flatMap(sharedBy).map((row) => row.route)).size, shares);
  const [dropped, late, dead] = ["dropped", "late", "dead"].map((field) => countOf(mesh.nodes, field));
  const names = (nodes) => nodes.map((node) => node.name);
  // A node that is offline as its role allows matters only if it had something to count.
  const present = mesh.nodes.filter((node) => !node.offline);
  const answers = present.filter((node) => !node.silent && node.counted).map((node) => node.counted);
  const unread = names(present.filter((node) => !node.listed && node.counted?.routes !== 0));
  const flowing = (text) => figure(mesh, totals.length ? totals : answers, text, unread);
  const counted = (field, text) => figure(
    mesh,
    mesh.nodes.filter((node) => node.counted && (!node.offline || node.counts[field])).map((node) => node.counted),
    text,
    names(present.filter((node) => !node.counted)),
  );
  const linked = (number) => (number ? html`<a href="#/consumers">${count(number)}</a>` : "0");
  const responding = `${mesh.nodes.length - mesh.silent.length - offline} of ${mesh.nodes.length}`;
  const metrics = [
    ["Nodes responding", mesh.outage ? unknown(mesh.outage.error) : responding, mesh.silent.length && "bad"],
    ["Shared routes", figure(mesh, answers, count(shared), names(present.filter((node) => !node.listed && node.counted?.shared !== 0)))],
    ["Events delivered", flowing(rate(total("rate_hz")))],
    ["Lag", figure(mesh, totals, backlog(totals.map(waitingOf)), unread)],
    ["Dropped events", counted("dropped", count(dropped) + (total("unknown_tail") ? " + ?" : "")), dropped && "warn"],
    ["Of those, late", counted("late", linked(late)), late && "warn"],
    ["Dead letters", counted("dead", linked(dead)), dead && "warn"],
    ["Unexplained", flowing(count(total("unexplained"))), total("unexplained") && "bad"],
  ];
  return html`
    <${Head} title="Map" about="The flow of events between nodes. Select a node to see its consumers, or a line to see its routes.">
      ${totals.length > 0 && html`<p>Age of the counters: ${age(mesh, totals)}</p>`}
    <//>
    <${Metrics} items=${metrics} />
    <${Card} title="Machines, nodes and sites">
      <${Diagram} label="Map of the mesh" ...${drawingOf(mesh, routes, fleets)} />
      <p class="legend">
        <span>Wider lines carry more events</span>
        <span><i class="good" />up to date</span><span><i class="warn" />lag over 1 s, or lost events</span><span><i class="bad" />lag over 10 s</span>
        <span><${Icon} name="access" />encrypted</span><span class="warn"><${Icon} name="open" />some plaintext</span>
        <span><${Icon} name="leader" />leader</span><span><${Icon} name="sites" />another site</span>
      </p>
    <//>
    ${distinct(fleets).map((fleet) => html`<${Fleet} key=${fleet.id} ...${fleet} />`)}`;
}

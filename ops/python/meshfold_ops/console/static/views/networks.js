// The actors or the gateway file of one node, and what waits on their connections. An actor is an operator, and a port is the route NETWORK/ACTOR/PORT.
import { html } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { Diagram } from "../diagram.js";
import { count, href, plural, short, sum } from "../format.js";
import { gatewayDrawing } from "../gateway.js";
import { revisionOf, rolloutBadge, stateBadge } from "../nodes.js";
import { Card, Head, Table, Tabs, badge, note, problem, reasons, waiting } from "../parts.js";

const TABS_MAX = 16;
const actorOf = (port) => port.split("/").slice(0, 2).join("/");
const gauge = (operator, name) => sum(operator.stages, (stage) => stage.gauges[name] ?? 0);
const name = (text) => html`<span class="name">${text}</span>`;
const CONNECTIONS = [
  ["From", (row) => name(row.source)],
  ["To", (row) => name(row.sink)],
  ["Queued", (row) => count(row.queued), "number"],
  ["Lost", (row) => reasons(row.dropped), "number"],
];
const OPERATORS = [
  ["Name", (operator) => name(operator.name)],
  ["Kind", (operator) => (operator.label === "actor" ? "actor" : operator.stages.map((stage) => stage.kind).join(", "))],
  ["Failed", (operator) => count(operator.failed), "number"],
  ["Dropped", (operator) => reasons(operator.dropped), "number"],
];

/** Events wait in the connection's own queue, if it has one, and at the input that it ends in. */
function connection(link, edges) {
  const [source, sink] = [link.source, link.target].map((end) => end.replace("route:", ""));
  const own = edges.filter((edge) => (edge.route === source && edge.name.includes(`-> ${sink}`)) || (edge.route === sink && edge.kind === "actor"));
  const dropped = {};
  for (const [reason, number] of own.flatMap((edge) => Object.entries(edge.dropped))) dropped[reason] = (dropped[reason] ?? 0) + number;
  return { source, sink, dropped, queued: sum(own, (edge) => edge.pending) };
}

function box(id, actor) {
  const [group, title] = id.split("/");
  if (!actor) return { id, group, title: title ?? id, detail: "not an actor of this node", tone: "plain" };
  const stopped = gauge(actor, "stopped");
  const dead = gauge(actor, "dead");
  const trouble = dead ? plural(dead, "dead letter") : actor.failed && `${short(actor.failed)} failed`;
  const detail = [stopped ? "stopped" : "running", trouble].filter(Boolean).join(" · ");
  return { id, group, title, detail, tone: stopped ? "bad" : actor.failed ? "warn" : "good" };
}

function line(connections) {
  const [from, to, queued] = [actorOf(connections[0].source), actorOf(connections[0].sink), sum(connections, (row) => row.queued)];
  return { from, to, width: 2, label: `${short(queued)} queued`, tone: queued ? "warn" : "good", about: `${from} to ${to}: ${queued} queued` };
}

/** The actors of a network inside a gateway file share its box, which shows the worst of them. */
function gatewayOf(data, shares, actors, connections) {
  const { name: network } = data.gateway;
  const actorBox = (actor) => {
    const boxes = [...actors].filter(([id]) => `${id}.`.startsWith(`${network}/${actor}.`)).map(([id, row]) => box(id, row));
    return boxes.find(({ tone }) => tone === "bad") ?? boxes.find(({ tone }) => tone === "warn") ?? boxes[0] ?? { detail: "state not known", tone: "plain" };
  };
  const queuedAt = (port) => connections.find(({ sink }) => sink === `${network}/${port.replace(/\.(?=[^.]*$)/, "/")}`)?.queued ?? 0;
  return gatewayDrawing(data, shares, actorBox, queuedAt);
}

function Networks({ node, shares }) {
  const feed = useFeed("graph", node);
  if (!feed.data) return waiting(feed);
  const { OperatorRow: operators = [], LinkRow: links = [], EdgeRow: edges = [] } = Object.groupBy(feed.data.rows, (row) => row.row);
  const actors = new Map(operators.filter((row) => row.label === "actor").map((row) => [row.inputs.length ? actorOf(row.inputs[0]) : row.name, row]));
  const connections = links.filter((link) => link.kind === "connect").map((link) => connection(link, edges));
  const lines = [...Map.groupBy(connections, (row) => `${actorOf(row.source)} ${actorOf(row.sink)}`).values()].map(line);
  const boxes = [...new Set([...actors.keys(), ...lines.flatMap(({ from, to }) => [from, to])])].map((id) => box(id, actors.get(id)));
  const { gateway } = feed.data;
  const title = gateway ? `Gateway ${gateway.name} on ${node}` : `Actors on ${node}`;
  const drawing = gateway ? gatewayOf(feed.data, shares, actors, connections) : { boxes, lines };
  return html`
    <${Card} title=${title}>
      ${gateway || actors.size ? html`<${Diagram} label=${title} ...${drawing} />` : note("This node runs no actor that you may see.")}
    <//>
    <div class="pair">
      <${Card} title="Connections"><${Table} columns=${CONNECTIONS} rows=${connections} empty="None." /><//>
      <${Card} title="Actors and other operators"><${Table} columns=${OPERATORS} rows=${gateway ? [...actors.values()] : operators} empty="None." /><//>
    </div>`;
}

export function NetworksView({ mesh, subject }) {
  const node = subject || mesh.nodes[0].name;
  const known = mesh.nodes.find(({ name }) => name === node);
  const facts = known && html`
    <p class="facts">
      <b>${node}</b> ${stateBadge(known)}${known.roles.map((role) => badge(`role ${role}`))}${revisionOf(known) && badge(revisionOf(known))}${rolloutBadge(known)}
    </p>
    ${known.rejected && problem(`${node} has rejected the newest revision: ${known.rejected}`)}`;
  const isLarge = mesh.nodes.length > TABS_MAX;
  const choice = html`
    <select aria-label="Node" onChange=${({ target }) => location.assign(href("networks", target.value))}>
      ${mesh.nodes.map(({ name }) => html`<option value=${name} selected=${name === node}>${name}</option>`)}
    </select>`;
  return html`
    <${Head} title="Networks" about="The gateway file or the actors of a node, and what is queued on each connection.">${isLarge && choice}<//>
    ${!isLarge && html`<${Tabs} label="Nodes" links=${mesh.nodes.map(({ name }) => [name, href("networks", name)])} current=${node} />`}
    ${facts}
    ${known?.offline
      ? html`<${Card} title=${node}>${note("This node is offline, which its role allows. Its diagram appears when it returns.")}<//>`
      : html`<${Networks} key=${node} node=${node} shares=${known?.shares ?? []} />`}`;
}

// The list of consumers. For one node, also its gateway file and what runs in its own graph.
import { html } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { clip, count, href, plural } from "../format.js";
import { stale } from "../freshness.js";
import { revisionOf, rolloutBadge, stateBadge } from "../nodes.js";
import { Card, Head, Table, badge, consumerLink, note, problem, reasons, waiting } from "../parts.js";
import { Stages } from "../stages.js";

const TONES = { running: "good", rewinding: "provisional", retrying: "warn", stopped: "bad", unreachable: "bad" };
export const taskState = ({ state }) => badge(state, TONES[state]);
/** The lag of an unreachable task counts from its last report, after which it may have continued. */
export const lagOf = ({ lag, state }) => (lag === null ? "unknown" : `${state === "unreachable" && lag > 0 ? "at most " : ""}${count(lag)}`);
/** The voters know the dead letters of a task that does not respond only as of its last checkpoint. */
export const deadOf = ({ state }, shown) => (state === "unreachable" ? stale(shown, "its node does not respond") : shown);
export const hostsOf = ({ tasks }) => [...new Set(tasks.map((task) => task.node))];
export const traitsOf = ({ kind, node, tasks }) => [kind, !node && "failover", tasks.length > 1 && plural(tasks.length, "partition")].filter(Boolean).map((text) => badge(text));
const COLUMNS = [
  ["Consumer", (row) => html`${consumerLink(row.name, row.node)} ${traitsOf(row)}`],
  ["State", (row) => [taskState(row), row.pending && badge(`${row.pending} pending`, "warn")]],
  ["Node", (row) => clip(hostsOf(row).join(", "), 32)],
  ["Reads", (row) => html`<span class="name">${clip(row.routes.join(", "), 40)}</span>`],
  ["Lag", lagOf, "number"],
  ["Dropped", (row) => (row.dropped ? reasons(row.dropped) : "–"), "number"],
  ["Dead letters", (row) => deadOf(row, row.dead ? badge(count(row.dead), "warn") : "0"), "number"],
];

function Consumers({ node }) {
  const feed = useFeed("consumers", node);
  const rows = feed.data?.consumers;
  return html`
    <${Card} title=${rows ? plural(rows.length, "consumer") : "Consumers"} feed=${feed}>
      ${rows ? html`<${Table} columns=${COLUMNS} rows=${rows} id=${(row) => `${row.name}/${row.node}`} empty="There is no consumer that you may see." />` : waiting(feed)}
    <//>`;
}

function Running({ mesh, node }) {
  const feed = useFeed("node", node);
  if (!feed.data) return html`<${Card} title=${node}>${waiting(feed)}<//>`;
  const { gateway, drawing } = feed.data;
  const title = gateway ? `Gateway ${gateway} on ${node}` : `In memory on ${node}`;
  return Object.keys(drawing.boxes).length > 0 && html`<${Card} title=${title} feed=${feed}><${Stages} label=${title} drawing=${drawing} mesh=${mesh} /><//>`;
}

export function ConsumersView({ mesh, subject }) {
  const known = mesh.nodes.find(({ name }) => name === subject);
  const choice = html`
    <select aria-label="Node" onChange=${({ target }) => location.assign(href("consumers", target.value))}>
      <option value="">All nodes</option>
      ${mesh.nodes.map(({ name }) => html`<option value=${name} selected=${name === subject}>${name}</option>`)}
    </select>`;
  const facts = known && html`
    <p class="facts">
      <b>${subject}</b> ${stateBadge(known)}${known.roles.map((role) => badge(`role ${role}`))}${revisionOf(known) && badge(revisionOf(known))}${rolloutBadge(known)}
      <a href=${href("routes", subject)}>Its routes</a>
    </p>
    ${known.rejected && problem(`${subject} has rejected the newest revision: ${known.rejected}`)}`;
  return html`
    <${Head} title="Consumers" about="Pipelines, handlers, sinks and queues. Choose a node to see its gateway file, and what it runs in memory.">${choice}<//>
    ${facts}
    ${known?.offline
      ? html`<${Card} title=${subject}>${note("This node is offline, which its role allows. Its diagram appears when it returns.")}<//>`
      : subject && html`<${Running} mesh=${mesh} node=${subject} />`}
    <${Consumers} node=${subject} />`;
}

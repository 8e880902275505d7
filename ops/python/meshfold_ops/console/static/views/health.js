// The nodes with their disks and clocks, elections and connectors.
import { html } from "../vendor/preact.js";
import { useWatch } from "../api.js";
import { fleetsOfNodes } from "../fleets.js";
import { ago, count, duration, size } from "../format.js";
import { age } from "../freshness.js";
import { nodeLink, rolloutBadge, stateBadge, urgency } from "../nodes.js";
import { Action, Card, Head, Table, badge, reasons, routeLink, useFilter } from "../parts.js";

const offset = (ms) => (ms ? `${duration(Math.abs(ms))} ${ms > 0 ? "ahead" : "behind"}` : "in sync");
const disk = ({ free, total }) => html`<meter value=${total - free} max=${total} aria-label="Used space" /> ${size(free)} free`;
const stepDown = (group) => group.leader && group.voters?.length !== 1 && html`
  <${Action} name="step-down" subject=${group.group} confirmation="Make the leader of ${group.group} step down?">Step down<//>`;
const FIRST_ROWS = 16;
const GROUPS = [
  ["Group", (group) => html`<b>${group.group}</b>`],
  ["Leader", (group) => group.leader ?? badge("unknown", "bad")],
  ["Term", (group) => group.term, "number"],
  ["Voters", (group) => group.voters?.join(", ") ?? "–"],
];
const NODES = [
  ["Node", nodeLink],
  ["State", stateBadge],
  ["Machine", ({ status }) => status?.host ?? "–"],
  ["Disk", ({ status }) => (status?.disk ? disk(status.disk) : "–")],
  ["Clock", ({ status }) => (status ? offset(status.ahead_ms) : "–")],
  ["Event loop delay", ({ status }) => (status?.delay_ms === undefined ? "–" : duration(status.delay_ms)), "number"],
  ["Rejected frames", ({ status }) => (status ? reasons(status.rejected) : "–"), "number"],
];
/** Columns that are shown only if a node has a value for them. */
const OPTIONAL = [
  [(node) => node.roles.length, ["Roles", (node) => node.roles.join(", ") || "–"]],
  [(node) => node.revision !== null || node.rollout !== "unassigned", ["Revision", (node) => html`${node.revision ?? "–"} ${rolloutBadge(node)}`]],
];
const CONNECTORS = [
  ["Connector", (row) => html`<b>${row.name}</b> ${badge(row.kind)}`],
  ["Node", (row) => row.node],
  ["Route", (row) => routeLink(row.route)],
  ["State", (row) => badge(row.state, { connected: "good", connecting: "warn" }[row.state])],
  ["Events", (row) => count(row.counters.published ?? row.counters.written ?? 0), "number"],
  ["Failures", (row) => count(row.counters.failures ?? 0), "number"],
  ["Last success", (row) => (row.worked_ms ? ago((Date.now() - row.worked_ms) / 1000) : "never"), "number"],
];

export function HealthView({ mesh, subject }) {
  useWatch(["health"]);
  const [field, fits] = useFilter("health", subject, "Filter by node, role or machine");
  const fleets = fleetsOfNodes(mesh.nodes);
  const nodes = mesh.nodes.filter((node) => fits(node.name, node.roles, node.status?.host, fleets.get(node.name)?.title)).sort((a, b) => urgency(b) - urgency(a));
  const connectors = nodes.flatMap(({ name, status }) => (status?.connectors ?? []).map((row) => ({ ...row, node: name })));
  const optional = OPTIONAL.filter(([has]) => mesh.nodes.some(has)).map(([, column]) => column);
  const aged = [...NODES.toSpliced(2, 0, ...optional), ["Age", (node) => age(mesh, [node.status].filter(Boolean)), "number"]];
  const columns = mesh.administers ? [...GROUPS, ["Change", stepDown]] : GROUPS;
  return html`
    <${Head} title="Health" about="The nodes, their connectors, and the current leaders.">${field}<//>
    <${Card} title="Nodes"><${Table} columns=${aged} rows=${nodes} id=${(node) => node.name} first=${FIRST_ROWS} empty="No node matches." /><//>
    ${connectors.length > 0 && html`<${Card} title="Connectors"><${Table} columns=${CONNECTORS} rows=${connectors} first=${FIRST_ROWS} /><//>`}
    <${Card} title="Elections"><${Table} columns=${columns} rows=${mesh.groups} id=${(group) => group.group} empty="No voter responds." /><//>`;
}

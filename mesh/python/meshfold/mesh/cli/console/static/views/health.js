// Problems, elections, and the disk and clock of each node.
import { html } from "../vendor/preact.js";
import { duration, size } from "../format.js";
import { Action, Card, Head, Table, badge, note, problem, reasons } from "../parts.js";

const offset = (ms) => (ms ? `${duration(Math.abs(ms))} ${ms > 0 ? "ahead" : "behind"}` : "agrees");
const disk = ({ free, total }) => html`<meter value=${total - free} max=${total} aria-label="Used space" /> ${size(free)} free`;
const stepDown = (group) => group.leader && group.voters?.length !== 1 && html`
  <${Action} name="step-down" subject=${group.group} question="Make the leader of ${group.group} step down?">Step down<//>`;
const GROUPS = [
  ["Group", (group) => html`<b>${group.group}</b>`],
  ["Leader", (group) => group.leader ?? badge("unknown", "bad")],
  ["Term", (group) => group.term, "number"],
  ["Voters", (group) => group.voters?.join(", ") ?? "–"],
];
const NODES = [
  ["Node", (node) => html`<b>${node.name}</b>`],
  ["State", (node) => (node.silent ? badge("no answer", "bad") : node.status ? badge("answers", "good") : badge("asked"))],
  ["Machine", ({ status }) => status?.host ?? "–"],
  ["Disk", ({ status }) => (status?.disk ? disk(status.disk) : "–")],
  ["Clock", ({ status }) => (status ? offset(status.ahead_ms) : "–")],
  ["Rejected frames", ({ status }) => (status ? reasons(status.rejected) : "–"), "number"],
];

export function HealthView({ mesh }) {
  const columns = mesh.administers ? [...GROUPS, ["Change", stepDown]] : GROUPS;
  return html`
    <${Head} title="Health" about="What needs attention, and what to do about it." />
    <${Card} title="Problems">
      ${mesh.problems.length ? mesh.problems.map(problem) : note("No node reports a problem. `meshfold doctor` also checks the broker and the keys.")}
    <//>
    <${Card} title="Elections"><${Table} columns=${columns} rows=${mesh.groups} id=${(group) => group.group} empty="No voter answers." /><//>
    <${Card} title="Nodes"><${Table} columns=${NODES} rows=${mesh.nodes} empty="No node answers." /><//>`;
}

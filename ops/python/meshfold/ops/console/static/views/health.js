// Problems, elections, and the disk and clock of each node.
import { html } from "../vendor/preact.js";
import { useWatch } from "../api.js";
import { count, duration, size, sum } from "../format.js";
import { Action, Card, Head, SITE_TONES, Table, age, badge, note, problem, reasons } from "../parts.js";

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
  ["Event loop late by", ({ status }) => (status?.delay_ms === undefined ? "–" : duration(status.delay_ms)), "number"],
  ["Rejected frames", ({ status }) => (status ? reasons(status.rejected) : "–"), "number"],
];
const SITES = [
  ["Site", (site) => html`<b>${site.site}</b>`],
  ["Link", (site) => badge(site.state, SITE_TONES[site.state])],
  ["Silent for", (site) => (site.state === "waiting" ? "never heard" : duration(1000 * site.silent_s)), "number"],
  ...[["Routes", "routes"], ["Delivered", "delivered"], ["Waiting", "backlog"], ["Missed", "missed"]].map(([title, field]) => [
    title, (site) => count(sum([site.outgoing, site.incoming], (sums) => sums[field])), "number",
  ]),
  ["Why", (site) => site.reason || "–"],
];
const TASKS = [
  ["Work", (task) => html`<b>${task.work}</b>`],
  ["Task", (task) => task.task],
  ["Node", (task) => task.node],
  ["Read", (task) => count(task.counters.read), "number"],
  ["Published", (task) => count(task.counters.published), "number"],
  ["Jobs", (task) => task.gauges.jobs ?? "–", "number"],
  ["Dead letters", (task) => task.gauges.dead_letters ?? "–", "number"],
];

export function HealthView({ mesh }) {
  useWatch(() => ["health"]);
  const sites = mesh.nodes.flatMap(({ links }) => (links?.sites ?? []).map(({ link }) => ({ ...link, at: links.at })));
  const aged = (all, answer) => [...all, ["Age", (row) => age(mesh, [answer(row)].filter(Boolean)), "number"]];
  const columns = mesh.administers ? [...GROUPS, ["Change", stepDown]] : GROUPS;
  const tasks = mesh.nodes.flatMap(({ name, status }) => (status?.work ?? []).map((task) => ({ ...task, node: name })));
  return html`
    <${Head} title="Health" about="What needs attention, and what to do about it." />
    <${Card} title="Problems">
      ${mesh.problems.map(problem)}
      ${mesh.warnings.map((text) => note(`Warning: ${text}`))}
      ${mesh.problems.length + mesh.warnings.length === 0 && note("No node reports a problem. `meshfold doctor` also checks the broker and the keys.")}
    <//>
    <${Card} title="Elections"><${Table} columns=${columns} rows=${mesh.groups} id=${(group) => group.group} empty="No voter answers." /><//>
    ${tasks.length > 0 && html`
      <${Card} title="Work and queues" aside="Counted across takeovers and restarts"><${Table} columns=${TASKS} rows=${tasks} id=${(task) => `${task.node}/${task.work}/${task.task}`} /><//>`}
    ${sites.length > 0 && html`<${Card} title="Sites"><${Table} columns=${aged(SITES, (site) => site)} rows=${sites} /><//>`}
    <${Card} title="Nodes"><${Table} columns=${aged(NODES, (node) => node.status)} rows=${mesh.nodes} empty="No node answers." /><//>`;
}

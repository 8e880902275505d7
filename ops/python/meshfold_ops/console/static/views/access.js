// Grants, and the actions that were denied for lack of one.
import { html } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { byName, duration, prose } from "../format.js";
import { Action, Card, Head, Table, badge, unresponsive, useFilter, waiting } from "../parts.js";

function validity(grant) {
  if (grant.revoked) return badge("revoked", "bad");
  if (grant.not_after_ms <= Date.now()) return badge("expired", "warn");
  return html`<span title=${new Date(grant.not_after_ms)}>in ${duration(grant.not_after_ms - Date.now())}</span>`;
}

function patterns(all) {
  if (all.includes(">")) return "all routes";
  const names = html`<span class="name">${all.join(", ")}</span>`;
  const usual = all.find((pattern) => pattern.startsWith("read.logical.")) ?? all[0];
  return all.length <= 3 ? names : html`<details><summary><span class="name">${usual}</span> and ${all.length - 1} more</summary>${names}</details>`;
}

const capabilities = (grant) => [...Map.groupBy(grant.capabilities, (capability) => capability.actions)].map(([actions, all]) => html`
  <div class="capability">${actions.split("|").map((action) => badge(action))} on ${patterns(all.map((capability) => capability.pattern))}</div>`);
const revoke = (grant) => !grant.revoked && html`
  <${Action} name="revoke" subject=${grant.id} confirmation="Revoke this grant of ${grant.subject}? This cannot be undone.">Revoke<//>`;
const GRANTS = [
  ["Node", (grant) => html`<b>${grant.subject}</b>`],
  ["Permissions", capabilities, "wide"],
  ["Expires", validity],
  ["Grant", (grant) => html`<code>${grant.id.slice(0, 8)}</code>`],
];
const DENIED = [
  ["Node", (row) => html`<b>${row.node}</b>`],
  ["Action", (row) => badge(row.action, "bad")],
  ["Reason", (row) => prose(row.error), "wide"],
  ["Count", (row) => row.times, "number"],
];

export function AccessView({ mesh, subject }) {
  const [field, fits] = useFilter("access", subject, "Filter by node, pattern or action");
  const [grants, denials] = [useFeed("grants"), useFeed("denials")];
  const granted = grants.data?.grants.filter((grant) => fits(grant.subject, grant.capabilities.map(Object.values)));
  granted?.sort((a, b) => byName(a.subject, b.subject));
  // Attribute each denial to the node that responded, so that a node cannot blame another one.
  const denied = Object.entries(denials.data?.answers ?? {})
    .flatMap(([node, response]) => [...Map.groupBy(response.refused, (row) => row.error).values()].map((same) => ({ ...same[0], node, times: same.length })))
    .filter((row) => fits(row.node, row.route, row.action));
  const columns = mesh.administers ? [...GRANTS, ["Change", revoke]] : GRANTS;
  return html`
    <${Head} title="Access" about="The permissions of each node, when they expire, and recently denied actions.">${field}<//>
    <${Card} title="Denied actions" feed=${denials}>
      ${denials.data ? html`<${Table} columns=${DENIED} rows=${denied} empty=${"No running node reports a denied action. See also `meshfold node audit --denied`."} />` : waiting(denials)}
      ${unresponsive(denials.data?.silent)}
    <//>
    <${Card} title="Grants" feed=${grants}>
      ${granted ? html`<${Table} columns=${columns} rows=${granted} id=${(grant) => grant.id} empty="No grant that you may see matches." />` : waiting(grants)}
    <//>`;
}

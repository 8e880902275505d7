// Grants, and what was refused for lack of one.
import { html } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { byName, duration } from "../format.js";
import { Action, Card, Head, Table, badge, prose, unanswered, useFilter, waiting } from "../parts.js";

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

const capabilities = (grant) => [...Map.groupBy(grant.capabilities, (one) => one.actions)].map(([actions, all]) => html`
  <div class="capability">${actions.split("|").map((action) => badge(action))} on ${patterns(all.map((one) => one.pattern))}</div>`);
const revoke = (grant) => !grant.revoked && html`
  <${Action} name="revoke" subject=${grant.id} question="Revoke this grant of ${grant.subject}? This cannot be undone.">Revoke<//>`;
const GRANTS = [
  ["Node", (grant) => html`<b>${grant.subject}</b>`],
  ["May", capabilities, "wide"],
  ["Expires", validity],
  ["Grant", (grant) => html`<code>${grant.id.slice(0, 8)}</code>`],
];
const REFUSED = [
  ["Node", (row) => html`<b>${row.node}</b>`],
  ["Action", (row) => badge(row.action, "bad")],
  ["Reason", (row) => prose(row.error), "wide"],
  ["Times", (row) => row.times, "number"],
];

export function AccessView({ mesh, subject }) {
  const [field, fits] = useFilter("access", subject, "Filter by node, pattern or action");
  const [grants, refusals] = [useFeed("grants"), useFeed("refusals")];
  const granted = grants.data?.grants.filter((grant) => fits(grant.subject, grant.capabilities.map(Object.values)));
  granted?.sort((a, b) => byName(a.subject, b.subject));
  // The refused node is the one that answered, whatever its rows say.
  const refused = Object.entries(refusals.data?.answers ?? {})
    .flatMap(([node, answer]) => [...Map.groupBy(answer.refused, (row) => row.error).values()].map((same) => ({ ...same[0], node, times: same.length })))
    .filter((row) => fits(row.node, row.route, row.action));
  const columns = mesh.administers ? [...GRANTS, ["Change", revoke]] : GRANTS;
  return html`
    <${Head} title="Access" about="Who may do what, until when, and what was refused.">${field}<//>
    <${Card} title="Refused">
      ${refusals.data ? html`<${Table} columns=${REFUSED} rows=${refused} empty=${"No running node reports a refusal. See also `meshfold audit log --denied`."} />` : waiting(refusals)}
      ${unanswered(refusals.data?.silent)}
    <//>
    <${Card} title="Grants">
      ${granted ? html`<${Table} columns=${columns} rows=${granted} id=${(grant) => grant.id} empty="No grant that you may see matches." />` : waiting(grants)}
    <//>`;
}

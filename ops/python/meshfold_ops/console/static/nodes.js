// The state and the revision of a node, as all views show them.
import { html } from "./vendor/preact.js";
import { ago, count, href } from "./format.js";
import { badge } from "./parts.js";

const ROLLOUT = { pending: ["update pending", ""], rejected: ["update rejected", "warn"], disabled: ["not opted in", "warn"] };

/** A node that is offline for no longer than its role allows is neither good nor bad. */
export const toneOf = (node) => (node.isUnknown ? "plain" : node.silent ? "bad" : node.troubled ? "warn" : node.offline ? "plain" : "good");
export const urgency = (node) => ["good", "plain", "warn", "bad"].indexOf(toneOf(node));
export const stateOf = (node) => (node.isUnknown ? "unknown" : node.silent ? "no response" : node.troubled ? "has problems" : node.offline ? "offline" : node.status ? "online" : "pending");
export const lastSeenOf = (node) => (node.lastSeen && (node.offline || node.silent) ? `last seen ${ago((Date.now() - node.lastSeen) / 1000)}` : "");
export const revisionOf = (node) => (node.revision === null ? "" : `revision ${node.revision}`);
export const rolloutOf = (node) => ROLLOUT[node.rollout]?.[0];
export const nodeLink = ({ name }) => html`<a href=${href("consumers", name)}><b>${name}</b></a>`;
export const rolloutBadge = (node) => node.rollout in ROLLOUT && html`<span title=${node.rejected}>${badge(...ROLLOUT[node.rollout])}</span>`;

export function stateBadge(node) {
  const shown = badge(stateOf(node), node.status || node.silent || node.troubled ? toneOf(node) : "");
  if (lastSeenOf(node)) return html`${shown}<span class="plain" title=${new Date(node.lastSeen)}>${lastSeenOf(node)} </span>`;
  return node.troubled && !node.silent ? html`<a href="#/problems">${shown}</a>` : shown;
}

/** How many nodes are not simply online, the worst first. */
export function statesOf(nodes) {
  if (nodes.some((node) => node.isUnknown)) return ["state unknown"];
  const { bad, warn, plain } = Object.groupBy(nodes, toneOf);
  return [[bad, "silent"], [warn, "with problems"], [plain, "offline"]].filter(([same]) => same).map(([same, text]) => `${count(same.length)} ${text}`);
}

/** How many nodes run each revision, the newest first. */
export const revisionsOf = (nodes) => [...Map.groupBy(nodes.filter(revisionOf), (node) => node.revision)]
  .sort(([a], [b]) => b - a)
  .map(([revision, same]) => `${count(same.length)} on revision ${revision}`);

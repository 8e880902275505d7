// The other sites, and the link to one of them with its routes.
import { html } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { byName, count, duration, href, size, sum } from "../format.js";
import { Card, Head, SITE_TONES, Table, badge, note, problem, routeLink, waiting } from "../parts.js";

const FIRST_ROWS = 12;
const STATES = ["stopped", "blocked", "offline", "waiting", "lagging", "current"];
/** A link that is stopped has no metrics. */
const ifRunning = (cell) => (site) => (site.state === "stopped" ? "–" : cell(site));
const SITES = [
  ["Site", (site) => html`<a href=${href("sites", site.site)}>${site.site}</a>`],
  ["Link", (site) => badge(site.state, SITE_TONES[site.state])],
  ["Silent for", ifRunning((site) => (site.state === "waiting" ? "never connected" : duration(1000 * site.silent_s))), "number"],
  ...[["Routes", "routes"], ["Delivered", "delivered"], ["Backlog", "backlog"], ["Missed", "missed"]].map(([title, field]) => [
    title, ifRunning((site) => count(sum([site.outgoing, site.incoming], (sums) => sums[field]))), "number",
  ]),
  ["Reason", (site) => site.reason || "–", "wide"],
];
const CHANNELS = [
  ["Direction", (channel) => (channel.direction === "out" ? "outgoing" : "incoming")],
  ["Route", (channel) => html`${channel.refused ? html`<span class="name">${channel.route}</span>` : routeLink(channel.mirror ?? channel.route)} ${channel.metadata && badge("metadata")}`],
  ["Delivered", (channel) => count(channel.delivered), "number"],
  ["Backlog", (channel) => count(channel.backlog), "number"],
  ["Missed", (channel) => count(channel.missed + channel.skipped), "number"],
  ["Lag", (channel) => duration(1000 * channel.lag_s), "number"],
  ["Rejected", (channel) => (channel.refused ? html`<span class="bad">${channel.refused}</span>` : "–"), "wide"],
];

function Link({ runner, site }) {
  const feed = useFeed("link", `${runner} ${site}`);
  const link = feed.data;
  if (!link) return html`<${Card} title="The link to ${site}">${waiting(feed)}<//>`;
  return html`
    <${Card} title="The link to ${site}" feed=${feed} aside=${html`Its fingerprint <code>${link.fingerprint}</code>`}>
      ${Object.entries(link.problems).map(([subject, text]) => problem(`${subject}: ${text}`))}
      ${Object.entries(link.their_problems).map(([subject, text]) => problem(`At ${site}, ${subject}: ${text}`))}
      ${link.sender_lagging && problem(`${site} reports a backlog that does not arrive in time`)}
      <${Table} columns=${CHANNELS} rows=${link.routes} empty="No route that you may see has been transferred yet." />
      <p class="legend">
        <span>${size(link.sent_bytes)} sent</span><span>${size(link.received_bytes)} received</span>
        ${link.budget_bytes && html`<span>${size(link.spent_bytes)} of the budget's ${size(link.budget_bytes)} spent</span>`}
        ${Object.entries(link.rejected).map(([reason, number]) => html`<span class="warn">${count(number)} messages rejected (${reason})</span>`)}
      </p>
    <//>`;
}

export function SitesView({ subject }) {
  const feed = useFeed("sites");
  const head = html`<${Head} title="Sites" about="The other meshes that this one is linked to, and the routes that they exchange." />`;
  if (!feed.data) return html`${head}<${Card} title="Other sites">${waiting(feed)}<//>`;
  const { runner, fingerprint, links } = feed.data;
  const sites = links.map((link) => link.summary).sort((a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state) || byName(a.site, b.site));
  const chosen = subject || (sites.length === 1 && sites[0].site);
  return html`
    ${head}
    <${Card} title="Other sites" feed=${feed} aside=${html`This site's fingerprint <code>${fingerprint}</code>`}>
      ${sites.length > 0 && !runner && problem("No node runs the links. Start one: meshfold link run")}
      <${Table} columns=${SITES} rows=${sites} id=${(site) => site.site} first=${FIRST_ROWS} empty=${"There are no other sites. Invite one with `meshfold link invite`."} />
      ${sites.length > 1 && !chosen && note("Choose a site to see its routes.")}
    <//>
    ${runner && chosen && html`<${Link} key=${chosen} runner=${runner} site=${chosen} />`}`;
}

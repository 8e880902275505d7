// One route: its values, readers, credit and schema.
import { html, useRef, useState } from "../vendor/preact.js";
import { useFeed, useWatch } from "../api.js";
import { ChartCard } from "../chart.js";
import { EventTable, RouteHead } from "../events.js";
import { byName, count, duration, href, moment, rate } from "../format.js";
import { Fresh, age, figure } from "../freshness.js";
import { backlog, freshest, hasPlaceholders, tail, useRoutes } from "../model.js";
import { Card, Choice, Table, note, reasons, resultMarks, routeLink, waiting } from "../parts.js";
import { HistoryView } from "./history.js";

const POINTS_MAX = 4000;
const FIRST_ROWS = 10;
const [RECENT, LATEST] = ["Recent", "Latest by key"];
const MEASURED = [
  ["Rate", (reading) => rate(reading.rate)],
  ["Delivered", (reading) => count(reading.delivered)],
  ["Lag", (reading) => backlog([reading])],
  ["p99", (reading) => ("p99" in reading.latency ? duration(reading.latency.p99) : "–")],
  ["Lost", (reading) => [reasons({ ...reading.dropped, unexplained: reading.unexplained }), tail([reading])]],
];
const NO_OWNER = "No responding node shares this route";
const CREDIT = [
  ["Queue", (row) => row.edge, "wide"],
  ["Credit", (row) => `${count(row.available)} of ${count(row.capacity)}`, "number"],
  ["Waits", (row) => count(row.waits), "number"],
];

const VALUES = [
  ["Time", (row) => moment(row.time / 1e6), "time"],
  ["Key", (row) => row.key ?? "–", "field"],
  ["Value", (row) => html`<span class="name ${row.marks.join(" ")}">${row.value}</span> ${resultMarks(null, row.marks, row.taints)}`, "wide"],
];

function Credit({ owner, route }) {
  const feed = useFeed("credit", `${owner} ${route}`);
  const rows = feed.data?.rows.filter((row) => row.row === "EdgeCreditRow");
  return html`
    <${Card} title="Credit at ${owner}" feed=${feed}>
      ${rows ? html`<${Table} columns=${CREDIT} rows=${rows} empty="No reader makes the producer wait." />` : waiting(feed)}
    <//>`;
}

/** The table stands still when it gets the focus, so that a row can be read and chosen. Its buttons do not pause it. */
function Events({ values, select, empty }) {
  const [kind, choose] = useState(RECENT);
  const [paused, pause] = useState();
  const { recent, latest, keys } = paused ?? values;
  const events = kind === RECENT ? recent : latest.toSorted((a, b) => byName(a.device ?? "", b.device ?? "") || byName(a.key ?? "", b.key ?? ""));
  const aside = html`
    ${kind === LATEST && latest.length < keys && `the newest ${latest.length} of ${count(keys)} keys`}
    ${latest.some((event) => event.key !== null || event.device !== null) && html`<${Choice} titles=${[RECENT, LATEST]} chosen=${kind} choose=${choose} />`}
    <button aria-pressed=${Boolean(paused)} onClick=${() => pause(paused ? undefined : values)}>Pause</button>`;
  return html`
    <${Card} title=${paused ? "Events (paused)" : "Events"} aside=${aside}>
      <div onfocusin=${({ target }) => target.closest(".scroll") && pause(paused ?? values)}><${EventTable} events=${events} first=${FIRST_ROWS} select=${select} empty=${empty} /></div>
    <//>`;
}

/** The events of a local route never leave its node, so the page asks that node. */
function LocalValues({ owner, route }) {
  const feed = useFeed("local", `${owner} ${route}`);
  const preview = feed.data?.table;
  const table = preview && html`<${Table} columns=${VALUES} rows=${preview.values} id=${(row) => row.key} empty="No event has been published since the node started." />`;
  return html`
    <${Card} title="Latest values on ${owner}" feed=${feed} aside=${preview?.keys > preview?.values.length && `the first ${preview.values.length} of ${count(preview.keys)} keys`}>
      ${feed.data ? table ?? note("You may not read the values of this route.") : waiting(feed)}
    <//>`;
}

/** A route without a declaration may be a local one whose node has not responded yet. */
function Values({ route, isPending, isOrphaned, isStored }) {
  const places = useRef(new Map());
  const points = useRef([]);
  const since = useRef();
  // A later update or version takes the place of its point.
  const onData = (data) => {
    // Stored events may have been corrected while the page was hidden or disconnected.
    if (data.since_ms !== null && since.current !== data.since_ms) [places.current, points.current] = [new Map(), []];
    since.current = data.since_ms;
    const added = Object.entries(data.points);
    for (const [place, point] of added) {
      places.current.delete(place);
      if (point && Object.keys(point[2]).length) places.current.set(place, point);
    }
    for (const place of [...places.current.keys()].slice(0, -POINTS_MAX)) places.current.delete(place);
    if (added.length) points.current = [...places.current.values()].sort(([one], [other]) => one - other);
  };
  const feed = useFeed("route", route, { onData });
  if (!feed.data) return html`<${Card} title="Events">${waiting(isPending ? {} : feed)}<//>`;
  const select = isStored ? (part, value) => href("history", route, { [part]: value }) : undefined;
  const orphaned = isOrphaned && feed.data.keys > 0 ? { error: `${NO_OWNER}.` } : undefined;
  const empty = isStored ? "No key has a current value. Earlier events may be in History." : "No event has arrived yet.";
  return html`<${Fresh} of=${feed.error ? feed : orphaned}>
    <${ChartCard} title="Recent values" points=${points.current} isFleet=${hasPlaceholders(route)}>
      ${feed.data.skipped > 0 && note(`The route is faster than the chart, which skipped ${count(feed.data.skipped)} events.`)}
    <//>
    <${Events} values=${feed.data} select=${select} empty=${isOrphaned ? `${NO_OWNER}, so its values are unknown.` : empty} /><//>`;
}

/** A durable route opens on its history. */
export function RouteView({ mesh, subject }) {
  const isStored = useRoutes(mesh).some(({ name, stored }) => name === subject && stored);
  return mesh.stored ? html`<${isStored ? HistoryView : LiveView} mesh=${mesh} subject=${subject} />` : waiting(mesh.outage ?? {});
}

export function LiveView({ mesh, subject }) {
  useWatch([subject]);
  const route = freshest(mesh, useRoutes(mesh).find(({ name }) => name === subject) ?? { owners: [], readings: [], fleets: [] });
  const namesake = mesh.nodes.find(({ name }) => subject.startsWith(`${name}/`));
  const isUnknown = !route.stored && !route.owners.length;
  const isPending = isUnknown && mesh.nodes.some((node) => !node.listed && !node.silent && !node.offline);
  const values = route.local
    ? html`<${LocalValues} owner=${route.owners[0]} route=${subject} />`
    : isUnknown && namesake?.offline
      ? html`<${Card} title="Events">${note(`${namesake.name} is offline, and the mesh stores no events of this route.`)}<//>`
      : html`<${Values} route=${subject} isPending=${isPending && !mesh.outage} isOrphaned=${isUnknown && !isPending} isStored=${route.stored} />`;
  const readers = [["Reader", (reading) => reading.reader], ...MEASURED.map(([title, of]) => [title, (reading) => figure(mesh, [reading], of(reading)), "number"])];
  const throughFleet = ({ name, readings }) => html`
    <p class="note">Read through ${routeLink(name, "live")} by ${readings.map((reading) => reading.reader).join(", ")}. The counters are on that page.</p>`;
  return html`
    <${RouteHead} name=${subject} route=${route} current="Live" />
    ${values}
    <div class="pair">
      <${Card} title="Readers" aside=${route.readings.length > 0 && html`<span>Age of the counters: ${age(mesh, route.readings)}</span>`}>
        ${(route.readings.length > 0 || !route.fleets.length) && html`<${Table} columns=${readers} rows=${route.readings} empty="No node reports events of this route." />`}
        ${route.fleets.map(throughFleet)}
        ${mesh.nodes.flatMap(({ name, outboxes }) => outboxes
          .filter((row) => row.route === subject)
          .map((row) => note(`${count(row.batches)} batches are still waiting in the outbox of ${name}.`)))}
      <//>
      ${!route.matches && !route.local && route.owners.slice(0, 2).map((owner) => html`<${Credit} key=${owner} owner=${owner} route=${subject} />`)}
    </div>
    ${route.schema && html`
      <details class="card"><summary><b>Schema</b> ${route.schema.name}</summary><pre tabindex="0">${JSON.stringify(route.schema, null, 2)}</pre></details>`}`;
}

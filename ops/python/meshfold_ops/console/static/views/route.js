// One route: its values, readers, credit and schema.
import { html, useRef, useState } from "../vendor/preact.js";
import { useFeed, useWatch } from "../api.js";
import { ChartCard } from "../chart.js";
import { EventTable, RouteHead } from "../events.js";
import { byName, count, duration, rate } from "../format.js";
import { backlog, freshest, tail, useRoutes } from "../model.js";
import { Card, Choice, Table, age, note, reasons, waiting } from "../parts.js";

const POINTS_MAX = 4000;
const FIRST_ROWS = 10;
const [RECENT, LATEST] = ["Recent", "Latest by key"];
const READERS = [
  ["Reader", (reading) => reading.reader],
  ["Rate", (reading) => rate(reading.rate), "number"],
  ["Delivered", (reading) => count(reading.delivered), "number"],
  ["Lag", (reading) => backlog([reading]), "number"],
  ["p99", (reading) => ("p99" in reading.latency ? duration(reading.latency.p99) : "–"), "number"],
  ["Lost", (reading) => [reasons({ ...reading.dropped, unexplained: reading.unexplained }), tail([reading])], "number"],
];
const CREDIT = [
  ["Queue", (row) => row.edge, "wide"],
  ["Credit", (row) => `${count(row.available)} of ${count(row.capacity)}`, "number"],
  ["Waits", (row) => count(row.waits), "number"],
];

function Credit({ owner, route }) {
  const feed = useFeed("credit", `${owner} ${route}`);
  const rows = feed.data?.rows.filter((row) => row.row === "EdgeCreditRow");
  return html`
    <${Card} title="Credit at ${owner}">
      ${rows ? html`<${Table} columns=${CREDIT} rows=${rows} empty="No reader makes the producer wait." />` : waiting(feed)}
    <//>`;
}

/** The table stands still when it gets the focus, so that a row can be read and chosen. */
function Events({ values }) {
  const [kind, choose] = useState(RECENT);
  const [paused, pause] = useState();
  const { recent, latest, keys } = paused ?? values;
  const events = kind === RECENT ? recent : latest.toSorted((a, b) => byName(a.key ?? "", b.key ?? ""));
  const aside = html`
    ${kind === LATEST && latest.length < keys && `the newest ${latest.length} of ${count(keys)} keys`}
    ${latest.some((event) => event.key !== null) && html`<${Choice} titles=${[RECENT, LATEST]} chosen=${kind} choose=${choose} />`}
    <button aria-pressed=${Boolean(paused)} onClick=${() => pause(paused ? undefined : values)}>Pause</button>`;
  return html`
    <${Card} title=${paused ? "Events (paused)" : "Events"} aside=${aside}>
      <div onfocusin=${() => pause(paused ?? values)}><${EventTable} events=${events} first=${FIRST_ROWS} empty="No event has arrived yet." /></div>
    <//>`;
}

export function RouteView({ mesh, subject }) {
  useWatch(() => [subject]);
  const points = useRef([]);
  const onData = (data) => {
    points.current = [...points.current, ...data.points.filter((point) => Object.keys(point[2]).length)].slice(-POINTS_MAX);
  };
  const feed = useFeed("route", subject, { onData });
  const route = freshest(mesh, useRoutes(mesh).find(({ name }) => name === subject) ?? { owners: [], readings: [] });
  return html`
    <${RouteHead} name=${subject} route=${route} current="Live" />
    ${feed.data && html`
      <${ChartCard} title="Recent values" points=${points.current}>
        ${feed.data.skipped > 0 && note(`The route is faster than the chart, which skipped ${count(feed.data.skipped)} events.`)}
      <//>`}
    ${feed.data ? html`<${Events} values=${feed.data} />` : html`<${Card} title="Events">${waiting(feed)}<//>`}
    <div class="pair">
      <${Card} title="Readers" aside=${route.readings.length > 0 && html`<span>Age of the counters: ${age(mesh, route.readings)}</span>`}>
        <${Table} columns=${READERS} rows=${route.readings} empty="No node reports events of this route." />
        ${mesh.nodes.flatMap(({ name, outboxes }) => outboxes
          .filter((row) => row.route === subject)
          .map((row) => note(`${count(row.batches)} batches are still waiting in the outbox of ${name}.`)))}
      <//>
      ${route.owners.slice(0, 2).map((owner) => html`<${Credit} key=${owner} owner=${owner} route=${subject} />`)}
    </div>
    ${route.schema && html`
      <details class="card"><summary><b>Schema</b> ${route.schema.name}</summary><pre tabindex="0">${JSON.stringify(route.schema, null, 2)}</pre></details>`}`;
}

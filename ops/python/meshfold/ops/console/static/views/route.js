// One route: its values, readers, credit and schema.
import { html, useRef, useState } from "../vendor/preact.js";
import { useFeed, useWatch } from "../api.js";
import { Chart } from "../chart.js";
import { clock, count, duration, href, rate } from "../format.js";
import { backlog, freshest, tail, useRoutes } from "../model.js";
import { Card, Head, Table, age, badge, note, reasons, secrecy, waiting } from "../parts.js";

const POINTS_MAX = 4000;
const picture = (event) => event.picture && html`<img class="tensor" src=${event.picture} alt="A picture of the value" />`;
const LATEST = [
  ["Key", (event) => event.key ?? "–"],
  ["Value", (event) => html`<span class="name">${event.value}</span> ${event.taints.map((taint) => badge(taint))}${picture(event)}`, "wide"],
  ["Time", (event) => html`<span title=${new Date(event.time_ms)}>${clock(event.time_ms)}</span>`, "number"],
  ["Causes", (event) => html`<a href=${href("why", event.id)}>Why?</a>`],
];
const READERS = [
  ["Reader", (reading) => reading.reader],
  ["Rate", (reading) => rate(reading.rate), "number"],
  ["Delivered", (reading) => count(reading.delivered), "number"],
  ["Waiting", (reading) => backlog([reading]), "number"],
  ["p99", (reading) => ("p99" in reading.latency ? duration(reading.latency.p99) : "–"), "number"],
  ["Lost", (reading) => [reasons({ ...reading.dropped, unexplained: reading.unexplained }), tail([reading])], "number"],
];
const CREDIT = [
  ["Queue", (row) => row.edge, "wide"],
  ["Accepts", (row) => `${count(row.available)} of ${count(row.capacity)}`, "number"],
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

function History({ points, skipped }) {
  const [chosen, choose] = useState();
  const fields = Object.keys(points.at(-1)[2]);
  const field = fields.includes(chosen) ? chosen : fields[0];
  const choice = html`
    <select aria-label="Field" value=${field} onChange=${({ target }) => choose(target.value)}>
      ${fields.map((name) => html`<option>${name}</option>`)}
    </select>`;
  return html`
    <${Card} title="Recent values" aside=${fields.length > 1 && choice}>
      <${Chart} points=${points} field=${field} />
      ${skipped > 0 && note(`The route is faster than the chart, which left out ${count(skipped)} events.`)}
    <//>`;
}

export function RouteView({ mesh, subject }) {
  useWatch(() => [subject]);
  const points = useRef([]);
  const feed = useFeed("route", subject, (data) => {
    points.current = [...points.current, ...data.points.filter((point) => Object.keys(point[2]).length)].slice(-POINTS_MAX);
  });
  const route = freshest(mesh, useRoutes(mesh).find(({ name }) => name === subject) ?? { owners: [], readings: [] });
  const latest = feed.data?.latest.toSorted((a, b) => (a.key < b.key ? -1 : 1));
  return html`
    <${Head} title=${subject} about=${route.owners.length > 0 && `Shared by ${route.owners.join(", ")}`}>${secrecy(route.secrecy)}<//>
    ${latest && points.current.length > 0 && html`<${History} points=${points.current} skipped=${feed.data.skipped} />`}
    <div class="pair">
      <${Card} title="Latest by key" aside=${latest?.length < feed.data?.keys && `the newest ${latest.length} of ${count(feed.data.keys)}`}>
        ${latest ? html`<${Table} columns=${LATEST} rows=${latest} empty="No event has arrived yet." />` : waiting(feed)}
      <//>
      <${Card} title="Readers" aside=${route.readings.length > 0 && html`<span>Age of the counters: ${age(mesh, route.readings)}</span>`}>
        <${Table} columns=${READERS} rows=${route.readings} empty="No node reports events of this route." />
        ${mesh.nodes.flatMap(({ name, outboxes }) => outboxes
          .filter((row) => row.route === subject)
          .map((row) => note(`${count(row.batches)} batches still wait in the outbox of ${name}.`)))}
      <//>
      ${route.owners.slice(0, 2).map((owner) => html`<${Credit} key=${owner} owner=${owner} route=${subject} />`)}
      ${route.schema && html`<${Card} title="Schema"><pre tabindex="0">${JSON.stringify(route.schema, null, 2)}</pre><//>`}
    </div>`;
}

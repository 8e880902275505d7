// The list of all shared or stored routes.
import { html } from "../vendor/preact.js";
import { useWatch } from "../api.js";
import { clip, count, plural, rate, sum } from "../format.js";
import { age, figure } from "../freshness.js";
import { backlog, freshest, readersOf, tail, useRoutes } from "../model.js";
import { Card, Head, Table, badge, routeLink, secrecy, useFilter } from "../parts.js";

const OWNERS_MAX = 3;
/** The readers measure these. */
const MEASURED = [
  ["Rate", (readings) => rate(Math.max(0, ...readings.map((reading) => reading.rate)))],
  ["Lag", backlog],
  ["Lost", (readings) => count(sum(readings, (reading) => reading.lost)) + tail(readings)],
];
const COLUMNS = [
  ["Shared by", (route) => (route.owners.length > OWNERS_MAX ? plural(route.owners.length, "node") : clip(route.owners.join(", "), 48)) || (route.stored ? "no online node; it is stored" : "–")],
  ["Delivered to", (route) => clip(readersOf(route).join(", "), 48) || "–"],
  ["Payload", (route) => [secrecy(route.secrecy), route.stored && badge("stored"), route.local && badge("local")]],
];

function onScreen() {
  const visible = ({ top, bottom }) => bottom > 0 && top < innerHeight;
  return [...document.querySelectorAll("td a.name")].filter((link) => visible(link.getBoundingClientRect())).map((link) => link.textContent);
}

export function RoutesView({ mesh, subject }) {
  useWatch(onScreen());
  const measured = MEASURED.map(([title, of]) => [title, ({ readings }) => figure(mesh, readings, of(readings)), "number"]);
  const columns = [["Route", (route) => routeLink(route.name)], ...measured, ...COLUMNS, ["Age", (route) => age(mesh, route.readings), "number"]];
  const [field, fits] = useFilter("routes", subject, "Filter by route or node");
  const rows = useRoutes(mesh).filter((route) => fits(route.name, route.owners, readersOf(route)));
  return html`
    <${Head} title="Routes" about="The shared, stored and local routes that your grants let you see.">${field}<//>
    <${Card} title=${plural(rows.length, "route")}>
      <${Table} columns=${columns} rows=${rows} shown=${(route) => freshest(mesh, route)} id=${(route) => route.name} empty=${"A route appears here after `node.publish(route, value)`."} />
    <//>`;
}

// The boxes and lines of a gateway file, by the names in that file.
import { count, href, plural, short } from "./format.js";

const ROUTE_WIDTH = 228;
const CONNECTOR_TONES = { connected: "good", connecting: "warn", standby: "plain" };

function connectorBox(kind, name, { use }, connectors) {
  const row = connectors.find((connector) => connector.kind === kind && connector.name === name);
  const [events, verb] = kind === "source" ? [row?.counters.published, "read"] : [row?.counters.written, "written"];
  const rows = [`${row?.state ?? "not running"} · ${short(events ?? 0)} ${verb}`];
  if (row?.counters.failures) rows.push(plural(row.counters.failures, "failure"));
  return { id: `${kind} ${name}`, kind, title: name, detail: `${kind} · ${use}`, rows, tone: CONNECTOR_TONES[row?.state] ?? "bad" };
}

/** `preview` is missing if the user may not read the route. */
function valuesOf(preview) {
  if (!preview) return ["you may not read its values"];
  if (!preview.values.length) return ["no value yet"];
  const hidden = preview.keys - preview.values.length;
  return [...preview.values.map(({ key, value }) => [key ?? "", value]), ...(hidden ? [`and ${count(hidden)} more`] : [])];
}

/** `actorBox` gives the state of an actor by its name, and `queuedAt` the events that wait at a port. */
export function gatewayDrawing({ gateway, connectors, values }, shares, actorBox, queuedAt) {
  const local = new Set(shares.filter((row) => row.stays_on_node).map((row) => row.route));
  const routeBox = ([name, route]) => ({
    id: `route ${name}`,
    kind: "route",
    title: name,
    detail: route,
    rows: [...(local.has(route) ? ["stored only on this node"] : []), ...valuesOf(values[route])],
    width: ROUTE_WIDTH,
    icon: "routes",
    tone: "plain",
    href: href("route", route),
  });
  const templateBox = ([name, use]) => {
    const { detail, tone } = actorBox(name);
    return { id: `actor ${name}`, kind: "actor", title: name, detail: `actor · ${use || "network"}`, rows: [detail], tone };
  };
  const boxOf = (end) => (Object.hasOwn(gateway.routes, end) ? `route ${end}` : `actor ${end.split(".")[0]}`);
  const line = (from, to, about, queued = 0) => ({ from, to, width: 2, tone: queued ? "warn" : "good", about: queued ? `${about}: ${queued} queued` : about });
  const [sources, sinks] = [Object.entries(gateway.sources), Object.entries(gateway.sinks)];
  const between = Map.groupBy(gateway.connections, (ends) => ends.map(boxOf).join(">")).values();
  return {
    boxes: [
      ...sources.map(([name, source]) => connectorBox("source", name, source, connectors)),
      ...Object.entries(gateway.routes).map(routeBox),
      ...Object.entries(gateway.actors).map(templateBox),
      ...sinks.map(([name, sink]) => connectorBox("sink", name, sink, connectors)),
    ],
    lines: [
      ...sources.map(([name, { route }]) => line(`source ${name}`, `route ${route}`, `${name} to ${route}`)),
      ...[...between].map((same) => line(...same[0].map(boxOf), same.map((ends) => ends.join(" to ")).join(", "), Math.max(...same.map(([, sink]) => queuedAt(sink))))),
      ...sinks.map(([name, { route }]) => line(`route ${route}`, `sink ${name}`, `${route} to ${name}`)),
    ],
  };
}

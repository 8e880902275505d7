// Turns the answers of the nodes into nodes, routes, and links between nodes.
import { useMemo } from "./vendor/preact.js";
import { count, duration, sum } from "./format.js";

const digests = new WeakMap();
const NOTHING = { routes: [] };
/** A reader of the store that is fewer seconds behind counts as up to date. */
const BEHIND_S_MIN = 2;
/** Reasons for which a reader skips events on purpose. Such events do not count as lost. */
const SKIPPED = /^(coalesced|sampled)\b/;

function entry(map, key, make) {
  if (!map.has(key)) map.set(key, make());
  return map.get(key);
}

/** What one node reads. An answer has a row for each run of each producer, and each row repeats the rate of the whole route. */
function digest(reader, flow) {
  const readings = [...Map.groupBy(flow.routes, (row) => row.route)].map(([route, rows]) => {
    const dropped = new Map();
    const add = (reason, number) => SKIPPED.test(reason) || dropped.set(reason, (dropped.get(reason) ?? 0) + number);
    for (const [reason, number] of rows.flatMap((row) => Object.entries(row.dropped))) add(reason, number);
    if (dropped.has("link_loss")) add("link_loss", -sum(rows, (row) => row.refetched ?? 0));
    const local = (flow.local ?? []).filter((row) => row.route === route);
    for (const { kind, dropped: own } of local) {
      for (const [reason, number] of Object.entries(own)) add(`${reason} (${kind})`, number);
    }
    return {
      route,
      reader,
      at: flow.at,
      producers: [...new Set(rows.filter((row) => row.producer_name && !row.ended).map((row) => row.producer_name))],
      rate: rows[0].rate_hz,
      latency: rows[0].latency_ms,
      dropped: Object.fromEntries(dropped),
      lost: sum([...dropped.values()]),
      delivered: sum(rows, (row) => row.delivered),
      unknownTail: rows.some((row) => row.unknown_tail),
      pending: sum(rows, (row) => row.pending) + sum(local, (row) => row.waiting ?? 0),
      behind: Math.max(...rows.map((row) => row.behind_s ?? 0)),
      behindUnknown: rows.some((row) => row.behind_unknown),
      unexplained: sum(rows, (row) => Math.abs(row.unexplained)),
    };
  });
  const sources = new Map();
  for (const { route, producers } of readings) producers.forEach((from) => entry(sources, from, () => new Set()).add(route));
  return { readings, sources };
}

/** The fields of a node's totals that `backlog` needs. */
export const waitingOf = (totals) => ({ pending: totals.pending, behind: totals.behind_s ?? 0, behindUnknown: totals.behind_unknown });

/** What waits for some readers: a number of events, or how far the slowest reader of the store is behind. */
export function backlog(readings) {
  if (!readings.length) return "–";
  if (readings.some((reading) => reading.behindUnknown)) return "unknown";
  const behind = Math.max(0, ...readings.map((reading) => reading.behind));
  return behind >= BEHIND_S_MIN ? `${duration(1000 * behind)} behind` : count(sum(readings, (reading) => reading.pending));
}

/** What to add to the losses of some readers, if a producer has ended or is silent and may have published more. */
export const tail = (readings) => (readings.some((reading) => reading.unknownTail) ? " + unknown tail" : "");

/** A route with the newest answer of each reader. That for the watched routes is usually newer than that for all. */
export function freshest(mesh, route) {
  const newer = (old) => {
    const { name, watched } = mesh.nodes.find((node) => node.name === old.reader);
    return entry(digests, watched, () => digest(name, watched)).readings.find((one) => one.route === old.route && one.at > old.at) ?? old;
  };
  return { ...route, readings: route.readings.map(newer) };
}

/** The links that end in a node. Only rows are checked against its grants, so totals without them do not count. */
export const linksOf = ({ name, sources, totals }) => Object.entries(totals?.producers ?? {})
  .filter(([from]) => sources.has(from) && from !== name)
  .map(([from, traffic]) => ({ from, to: name, rate: traffic.rate_hz, ...waitingOf(traffic), routes: sources.get(from) }))
  .sort((a, b) => (a.from < b.from ? -1 : 1));

export function meshOf(parts) {
  const { mesh } = parts;
  const nodes = mesh.nodes.map((name) => {
    const flow = parts[`flow/${name}`] ?? NOTHING;
    return {
      name,
      status: parts[`status/${name}`],
      totals: flow.routes.length ? parts[`totals/${name}`] : undefined,
      outboxes: parts[`totals/${name}`]?.outboxes ?? [],
      watched: parts[`watched/${name}`] ?? NOTHING,
      site: parts[`link/${name}`],
      shares: (parts[`catalog/${name}`] ?? NOTHING).routes,
      silent: mesh.silent.includes(name),
      voter: mesh.voters.includes(name),
      leads: mesh.groups.filter((group) => group.leader === name).map((group) => group.group),
      ...entry(digests, flow, () => digest(name, flow)),
    };
  });
  return { ...mesh, nodes, now: parts.now };
}

/** All routes, sorted by name. */
export const useRoutes = (mesh) => useMemo(() => routesOf(mesh), mesh.nodes.flatMap((node) => [node.shares, node.readings]));

function routesOf(mesh) {
  const routes = new Map();
  const at = (name) => entry(routes, name, () => ({ name, owners: [], readings: [] }));
  for (const node of mesh.nodes) {
    for (const { route, schema, secrecy } of node.shares) Object.assign(at(route), { schema, secrecy }).owners.push(node.name);
    for (const reading of node.readings) at(reading.route).readings.push(reading);
  }
  return [...routes.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
}

/** How bad a backlog is, by the seconds that it takes to deliver it. */
export function backlogTone({ pending, rate, behind, behindUnknown }) {
  const seconds = Math.max(pending / Math.max(1, rate), behind >= BEHIND_S_MIN ? behind : 0);
  if (seconds <= 1) return behindUnknown ? "plain" : "good";
  return seconds <= 10 ? "warn" : "bad";
}

// Turns the responses of the nodes into nodes, routes, and links between nodes.
import { useMemo } from "./vendor/preact.js";
import { byName, count, duration, sum } from "./format.js";

const digests = new WeakMap();
const NOTHING = { routes: [] };
/** A reader of the store with less lag than this, in seconds, counts as up to date. */
const LAG_S_MIN = 2;

function entry(map, key, create) {
  if (!map.has(key)) map.set(key, create());
  return map.get(key);
}

/** What one node reads. The console has added up the rows of each route. */
function digest(reader, flow) {
  const readings = flow.routes.map((row) => ({
    route: row.route,
    reader,
    at: flow.at,
    producers: row.producers,
    rate: row.rate_hz,
    latency: row.latency_ms,
    dropped: row.losses,
    lost: row.lost,
    delivered: row.delivered,
    unknownTail: row.unknown_tail > 0,
    pending: row.lag,
    lagS: row.lag_s,
    lagUnknown: row.lag_unknown,
    unexplained: row.unexplained,
  }));
  const sources = new Map();
  for (const { route, producers } of readings) producers.forEach((from) => entry(sources, from, () => new Set()).add(route));
  return { readings, sources, losing: readings.filter((reading) => reading.lost > 0) };
}

/** The fields of a node's totals that `backlog` needs. */
export const waitingOf = (totals) => ({ pending: totals.pending, lagS: totals.lag_s ?? 0, lagUnknown: totals.lag_unknown });

/** The lag of some readers: a number of events, or the time lag of the slowest reader of the store. */
export function backlog(readings) {
  if (!readings.length) return "–";
  if (readings.some((reading) => reading.lagUnknown)) return "unknown";
  const lagS = Math.max(0, ...readings.map((reading) => reading.lagS));
  return lagS >= LAG_S_MIN ? duration(1000 * lagS) : count(sum(readings, (reading) => reading.pending));
}

/** What to add to the losses of some readers, if a producer has ended or is silent and may have published more. */
export const tail = (readings) => (readings.some((reading) => reading.unknownTail) ? " + unknown tail" : "");

/** A route with the newest response of each reader. Watched routes are polled more often than the full list. */
export function freshest(mesh, route) {
  const newer = (old) => {
    const { name, watched } = mesh.nodes.find((node) => node.name === old.reader);
    return entry(digests, watched, () => digest(name, watched)).readings.find((reading) => reading.route === old.route && reading.at > old.at) ?? old;
  };
  return { ...route, readings: route.readings.map(newer) };
}

export const hasPlaceholders = (route) => route.includes("{");

/** Whether a route with placeholders matches another route. */
export function matches(pattern, route) {
  const [wanted, parts] = [pattern.split("/"), route.split("/")];
  return !hasPlaceholders(route) && wanted.length === parts.length && wanted.every((part, place) => hasPlaceholders(part) || part === parts[place]);
}

/** The routes that a route with placeholders reads. */
const matchesOf = (pattern, routes) => routes.filter((route) => !route.local && matches(pattern, route.name));

/**
 * The links of the routes with placeholders whose readers do not count for each producer, as those of the store do not.
 * They start at the owners of the matching routes. While none is online, the owner of a stored route is the node that it is named after.
 */
export function fleetLinksOf(mesh, routes) {
  const names = new Set(mesh.nodes.map((node) => node.name));
  return routes.filter((route) => route.matches).flatMap((route) => freshest(mesh, route).readings.filter((reading) => !reading.producers.length).flatMap((reading) => {
    const owned = route.matches.flatMap(({ name, owners }) => (owners.length ? owners : [name.split("/")[0]]).map((from) => ({ from, name, runs: owners.length > 0 })));
    const running = owned.filter(({ runs }) => runs).length || owned.length;
    const share = ({ runs }) => (runs || running === owned.length ? 1 / running : 0);
    return owned.filter(({ from }) => names.has(from) && from !== reading.reader).map((match) => ({
      ...reading, from: match.from, to: reading.reader, rate: reading.rate * share(match), pending: reading.pending * share(match), routes: new Set([match.name]), loses: reading.lost > 0,
    }));
  }));
}

/** The other links that end in a node. Only rows are checked against its grants, so totals without them do not count. */
export const linksOf = ({ name, sources, losing, totals }) => Object.entries(totals?.producers ?? {})
  .filter(([from]) => sources.has(from) && from !== name)
  .map(([from, traffic]) => ({ from, to: name, rate: traffic.rate_hz, ...waitingOf(traffic), routes: sources.get(from), loses: losing.some(({ route }) => sources.get(from).has(route)) }))
  .sort((a, b) => (a.from < b.from ? -1 : 1));

/** Readers count their losses since they were started, and consumers across restarts. Both include the recent drops of consumers. */
function countsOf({ tasks = 0, late = 0, lost = 0, dropped = 0, dead_letters: dead = 0 } = {}, { losing }) {
  const recent = sum(losing.flatMap((reading) => Object.entries(reading.dropped)), ([reason, number]) => (reason.startsWith("late") ? number : 0));
  return { tasks, dead, dropped: Math.max(lost, dropped), late: Math.max(late, Math.min(lost, recent)) };
}

/** `seconds` have passed since the console sent these parts. See `outageOf` for `outage`. */
export function meshOf(parts, seconds, outage) {
  const { mesh } = parts;
  const nodes = [...mesh.nodes, ...mesh.offline].sort(byName).map((name) => {
    const isAway = mesh.silent.includes(name) || mesh.offline.includes(name);
    // Each part of a node is removed only when its own query has failed.
    const part = (kind) => (isAway ? undefined : parts[`${kind}/${name}`]);
    const flow = part("flow") ?? NOTHING;
    const digested = entry(digests, flow, () => digest(name, flow));
    const member = parts.members?.members[name];
    return {
      name,
      roles: member?.assigned_roles ?? [],
      revision: member?.revision ?? null,
      rollout: member?.gateway ?? "unassigned",
      rejected: member?.rejected ?? "",
      lastSeen: member?.last_seen_ms,
      offline: mesh.offline.includes(name),
      status: part("status"),
      totals: flow.routes.length ? parts[`totals/${name}`] : undefined,
      /** The response that its counts are from. It remains when the node stops responding. */
      counted: parts[`totals/${name}`] && { ...parts[`totals/${name}`], isLast: isAway },
      counts: countsOf(parts[`totals/${name}`], digested),
      outboxes: flow.outboxes ?? [],
      watched: part("watched") ?? NOTHING,
      links: part("link"),
      shares: (part("catalog") ?? NOTHING).routes,
      listed: Boolean(part("catalog") && part("flow")),
      schemas: part("catalog")?.schemas,
      silent: mesh.silent.includes(name),
      isUnknown: Boolean(outage),
      troubled: mesh.troubled.includes(name),
      voter: mesh.voters.includes(name),
      leads: mesh.groups.filter((group) => group.leader === name).map((group) => group.group),
      ...digested,
    };
  });
  return { ...mesh, nodes, stored: parts.stored?.routes, now: parts.now + seconds, outage };
}

/** All routes, sorted by name. */
export const useRoutes = (mesh) => useMemo(() => routesOf(mesh), [mesh.stored, ...mesh.nodes.flatMap((node) => [node.shares, node.readings])]);

/** A route with placeholders has its `matches`, and each of them has that route among its `fleets`. */
function routesOf(mesh) {
  const routes = new Map();
  const at = (name) => entry(routes, name, () => ({ name, owners: [], readings: [], fleets: [] }));
  for (const [route, secrecy] of Object.entries(mesh.stored ?? {})) Object.assign(at(route), { stored: true, secrecy });
  for (const node of mesh.nodes) {
    for (const { route, schema_id: id, secrecy, stays_on_node: local } of node.shares) Object.assign(at(route), { schema: node.schemas[id], secrecy, local }).owners.push(node.name);
    for (const reading of node.readings) at(reading.route).readings.push(reading);
  }
  const all = [...routes.values()].sort((a, b) => byName(a.name, b.name));
  for (const fleet of all.filter((route) => hasPlaceholders(route.name))) {
    const found = matchesOf(fleet.name, all);
    const owners = [...new Set(found.flatMap((route) => route.owners))];
    const secrecy = found.find((route) => route.secrecy === "none")?.secrecy ?? found[0]?.secrecy;
    Object.assign(fleet, { matches: found, owners, secrecy, stored: found.some((route) => route.stored), schema: found.find((route) => route.schema)?.schema });
    for (const route of found) route.fleets.push(fleet);
  }
  return all;
}

/** The names of the nodes that read a route, directly or through placeholders. */
export const readersOf = (route) => [...new Set([route, ...route.fleets].flatMap(({ readings }) => readings.map((reading) => reading.reader)))];

/** How bad a backlog is, by the seconds that it takes to deliver it. */
export function backlogTone({ pending, rate, lagS, lagUnknown }) {
  const seconds = Math.max(pending / Math.max(1, rate), lagS >= LAG_S_MIN ? lagS : 0);
  if (seconds <= 1) return lagUnknown ? "plain" : "good";
  return seconds <= 10 ? "warn" : "bad";
}

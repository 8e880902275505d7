// Finds the nodes of one role, and other nodes and sites that are equal, so that the map can draw them as one box.

/** Fewer stay apart. */
const FLEET_MIN = 4;
const stemOf = (name) => name.replace(/\d+/g, "#");

/** What all names begin with, without the digits at its end. */
function prefixOf(names) {
  const common = names.reduce((prefix, name) => {
    const differs = [...prefix].findIndex((letter, place) => letter !== name[place]);
    return differs < 0 ? prefix : prefix.slice(0, differs);
  });
  return common.replace(/\d+$/, "");
}

/** The routes that a node shares, or else those that it reads, without its own name. */
function routesOf(node) {
  const general = (row) => row.route.split("/").map((part) => (part === node.name ? "{self}" : part)).join("/");
  const [verb, rows] = node.shares.length ? ["shares", node.shares] : ["reads", node.readings];
  return rows.length ? `${verb} ${rows.map(general).sort()}` : "";
}

function fleetOf(members) {
  const prefix = prefixOf(members.map((member) => member.name));
  return { id: `fleet ${members[0].name}`, title: prefix ? `${prefix}*` : `like ${members[0].name}`, prefix, members };
}

const fleetsIn = (items, kindOf) => [...Map.groupBy(items, kindOf).values()].filter((same) => same.length >= FLEET_MIN).map(fleetOf);
const byMember = (fleets) => new Map(fleets.flatMap((fleet) => fleet.members.map(({ name }) => [name, fleet])));

/**
 * The fleet of each node that has one, by name. Voters, leaders and ends of links stay apart.
 * Nodes are equal if they have the same roles. Those without a known role are equal if they have the same routes.
 * A node whose routes are not known, as when it is silent, belongs where its name fits.
 */
export function fleetsOfNodes(nodes) {
  const plain = nodes.filter((node) => !node.voter && !node.links && !node.leads.length);
  const { assigned = [], known = [], unknown = [] } = Object.groupBy(plain, (node) => (node.roles.length ? "assigned" : routesOf(node) ? "known" : "unknown"));
  const rolesOf = (node) => node.roles.join(", ");
  const ofRoles = fleetsIn(assigned, rolesOf).map((fleet) => ({ ...fleet, title: rolesOf(fleet.members[0]) }));
  const fleets = fleetsIn(known, routesOf).sort((a, b) => b.prefix.length - a.prefix.length || b.members.length - a.members.length);
  const fits = (node) => ({ prefix, members }) => stemOf(node.name) === stemOf(members[0].name) || (!node.listed && prefix && node.name.startsWith(prefix));
  const rest = [];
  for (const node of unknown) (fleets.find(fits(node))?.members ?? rest).push(node);
  return byMember([...ofRoles, ...fleets, ...fleetsIn(rest, (node) => stemOf(node.name))]);
}

/** The same for sites. They are equal if their names differ only in numbers. */
export const fleetsOfSites = (names) => byMember(fleetsIn(names.map((name) => ({ name })), ({ name }) => stemOf(name)));

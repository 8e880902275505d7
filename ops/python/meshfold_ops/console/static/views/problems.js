// What is wrong: the problems of `meshfold status`, exceptions with their tracebacks, dead letters, and lost events.
import { html, useState } from "../vendor/preact.js";
import { useFeed, useWatch } from "../api.js";
import { ago, byName, clip, clock, count, href, plural, prose, sum } from "../format.js";
import { Fresh } from "../freshness.js";
import { Action, Card, Head, Table, badge, consumerLink, note, problem, reasons, routeLink, waiting } from "../parts.js";

const FIRST_ROWS = 8;
const WITHHELD = "An exception can contain any value, so viewing it requires permission to read all routes, or to administer the mesh.";
const listOf = (consequences) => html`<ul class="consequences">${consequences.map((text) => html`<li>As a result, ${prose(text)}</li>`)}</ul>`;
const PROBLEMS = [
  ["Severity", ([severity]) => badge(severity, severity === "error" ? "bad" : "warn")],
  ["What is wrong, and what to do", ([, line, consequences]) => [prose(line), consequences && listOf(consequences)], "wide"],
];
const LOSSES = [
  ["Route", (reading) => routeLink(reading.route, "live")],
  ["Reader", (reading) => reading.reader],
  ["Lost", (reading) => count(reading.lost), "number"],
  ["Reasons", (reading) => reasons(reading.dropped), "wide"],
];
const nodesOf = (names) => (names.length > 2 ? `${names[0]} and ${names.length - 1} more` : names.join(", "));

/** The rows of all nodes. Those of one source that were raised at the same line are one, as in a fleet that runs one program. */
function kindsOf(responses, now) {
  const rows = responses.flatMap(([node, { rows, at }]) => rows.map((row) => ({ ...row, node, age: row.age_s === null ? Infinity : row.age_s + now - at })));
  const placeOf = (row) => row.traceback.match(/^ *File .*/gm)?.at(-1);
  const kinds = Map.groupBy(rows, (row) => JSON.stringify([row.source.replaceAll(`${row.node}/`, "*/"), row.text.split(":")[0], placeOf(row)]));
  return [...kinds].map(([id, same]) => ({
    ...same.reduce((newest, row) => (row.age < newest.age ? row : newest)),
    id,
    nodes: [...new Set(same.map((row) => row.node))].sort(byName),
    count: same[0].count === null ? null : sum(same, (row) => row.count),
  })).sort((a, b) => byName(a.id, b.id));
}

const raised = (kind) => html`
  <b>${kind.source}</b>
  ${kind.traceback ? html`
    <details class="traceback">
      <summary><span class="name bad">${clip(kind.text, 200)}</span></summary>
      <pre tabindex="0" aria-label="Traceback at ${kind.node}">${kind.traceback}</pre>
    </details>` : html`<div class="name bad">${kind.text}</div>`}`;
const EXCEPTIONS = [
  ["Node", (kind) => html`<span title=${kind.nodes.join(", ")}>${nodesOf(kind.nodes)}</span>`],
  ["Exception", raised, "wide"],
  ["Count", (kind) => (kind.count === null ? "–" : count(kind.count)), "number"],
  ["Last", (kind) => (kind.age === Infinity ? "–" : ago(kind.age)), "number"],
];

function Exceptions({ mesh }) {
  const feed = useFeed("exceptions");
  if (!feed.data) return html`<${Card} title="Exceptions">${waiting(feed)}<//>`;
  const { unasked, ...parts } = feed.data;
  const responses = Object.entries(parts).map(([name, response]) => [name.replace("node/", ""), response]);
  const withheld = responses.filter(([, response]) => response.withheld).map(([node]) => node);
  const failed = Map.groupBy(responses.filter(([, response]) => response.error), ([, response]) => response.error);
  const kinds = kindsOf(responses, mesh.now);
  return html`
    <${Card} title="Exceptions" feed=${feed} aside=${unasked > 0 ? `Querying ${plural(unasked, "more node")}…` : "Since each node was started"}>
      ${(kinds.length > 0 || !responses.length) && html`<${Table} columns=${EXCEPTIONS} rows=${kinds} id=${(kind) => kind.id} first=${FIRST_ROWS} empty="No node reports an exception." />`}
      ${withheld.length > 0 && note(`The exceptions of ${nodesOf(withheld)} are hidden. ${WITHHELD}`)}
      ${[...failed].map(([error, same]) => problem(`The exceptions of ${nodesOf(same.map(([node]) => node))} are unknown: ${error}`))}
    <//>`;
}

function Value({ subject }) {
  const feed = useFeed("letter", subject, { isLast: () => true });
  if (!feed.data) return waiting(feed);
  const [letter] = feed.data.letters;
  return letter?.value ? html`<pre tabindex="0">${`${letter.value}\n\nEvent ${letter.event}`}</pre>` : note(letter ? "Its value cannot be shown." : "It is no longer a dead letter.");
}

/** The value is requested only when the row is expanded. */
function Reason({ letter, subject }) {
  const [open, setOpen] = useState(false);
  return html`
    <details class="traceback" onToggle=${({ target }) => setOpen(target.open)}>
      <summary><span class="name">${letter.reason || "(withheld)"}</span> ${letter.events > 1 && badge(plural(letter.events, "event"))}</summary>
      ${open && html`<${Value} subject=${subject} />`}
    </details>`;
}

export function Letters({ held: { holder, dead, letters, error }, mayChange, title }) {
  const subject = (event) => JSON.stringify({ holder, event });
  const who = `the ${holder.kind} ${holder.name}`;
  const redrive = (letter) => html`
    <${Action} name="redrive" subject=${subject(letter.event)} confirmation="Deliver this event to ${who} again?" done="Redriven">Redrive<//>`;
  const columns = [
    ["Reason and value", (letter) => html`<${Reason} letter=${letter} subject=${subject(letter.event)} />`, "wide"],
    ["Attempts", (letter) => count(letter.attempts), "number"],
    ["Failed at", (letter) => clock(letter.at_ms), "number"],
    ["Causes", (letter) => html`<a href=${href("why", letter.event)}>Why?</a>`],
    ...(mayChange ? [["Change", redrive, "last"]] : []),
  ];
  const aside = html`
    ${!title && html`${badge(holder.kind)} ${consumerLink(holder.name, holder.failover ? "" : holder.node)} ${/^(main|queue)$/.test(holder.task) ? "" : `task ${holder.task}`} ${routeLink(holder.route)}`}
    ${mayChange && !error && html`
      <${Action} name="redrive" subject=${subject(null)} confirmation="Deliver all dead letters of ${who} again?" done="Redriven">Redrive all<//>`}`;
  return html`
    <${Card} title=${title ?? `${holder.name} at ${holder.node}: ${plural(dead, "dead letter")}`} aside=${aside}>
      ${error ? problem(error) : html`<${Table} columns=${columns} rows=${letters} id=${(letter) => letter.event + letter.group} first=${FIRST_ROWS} />`}
      ${!error && dead > sum(letters, (letter) => letter.events) && note(`Only the newest ${letters.length} are listed.`)}
    <//>`;
}

function DeadLetters({ mesh }) {
  const feed = useFeed("letters");
  if (!feed.data?.holders.length) return html`<${Card} title="Dead letters" feed=${feed}>${feed.data ? note("No consumer has dead letters.") : waiting(feed)}<//>`;
  return html`<${Fresh} of=${feed}>
    ${feed.data.holders.map((held) => html`<${Letters} key=${JSON.stringify(held.holder)} held=${held} mayChange=${mesh.administers} />`)}
    ${feed.data.more > 0 && note(`${count(feed.data.more)} more tasks have dead letters. See \`meshfold consumer ls\`.`)}<//>`;
}

export function ProblemsView({ mesh }) {
  useWatch(["health"]);
  const lines = [...mesh.problems.map((line) => ["error", line, mesh.consequences[line]]), ...mesh.warnings.map((line) => ["warning", line, mesh.consequences[line]])];
  const losing = mesh.nodes.flatMap((node) => node.losing).sort((a, b) => b.lost - a.lost);
  return html`
    <${Head} title="Problems" about="What needs attention, why, and what to do about it." />
    <div class="fresh" data-state=${mesh.outage?.isConsoleLost ? undefined : "current"}><${Card} title="Open problems">
      <${Table} columns=${PROBLEMS} rows=${lines} first=${FIRST_ROWS} empty=${"No node reports a problem. `meshfold status --checks` also checks the broker and the keys."} />
    <//></div>
    <${Exceptions} mesh=${mesh} />
    <${DeadLetters} mesh=${mesh} />
    ${losing.length > 0 && html`<${Card} title="Lost events" aside="Since each reader was started"><${Table} columns=${LOSSES} rows=${losing} first=${FIRST_ROWS} /><//>`}`;
}

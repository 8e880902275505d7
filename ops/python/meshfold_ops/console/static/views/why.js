// The causes of an event as a tree, and its trace.
import { html, useState } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { duration, href, moment, plural, prose } from "../format.js";
import { Card, Head, Table, badge, note, resultMarks, routeLink, unresponsive, waiting } from "../parts.js";

const CAUSES_OPEN = 4;
const FIRST_ROWS = 8;
const PAGE_CAUSES = 64;
const MISSING = { expired: "expired", denied: "not permitted", no_key: "no key", not_stored: "not in the store" };
const NOT_RETAINED = "An event of a route without `retention` is known only while it is retained in memory: by default the last 8 of a route. Keep more with `graph.flow.retain(route, history=10_000)`. They are lost when the producer restarts or fails over.";
const NO_SPANS = "No node has spans of this event. Nodes record them if `OTEL_EXPORTER_OTLP_ENDPOINT` is set, and keep only recent samples.";
const complete = (event) => (event.known || event.missing) && event.causes.every(complete);

function cause(event, marks) {
  const below = (events) => events.map((other) => cause(other, marks));
  const rest = event.causes.slice(CAUSES_OPEN);
  return html`
    <li>
      <div class="event">
        ${event.route ? routeLink(event.route) : "An unknown or hidden event"}
        ${event.key != null && badge(event.key)}
        ${event.value && html`<code>${event.value}</code>`}
        ${event.direct === false && badge("start of the chain")}
        ${event.node && badge(event.task ? `${event.task}, now on ${event.node}` : event.node, "good")}
        ${event.reported_by && badge(`reported by ${event.reported_by}`, "warn")}
        ${event.operator && html`<span>by ${event.operator}</span>`}
        ${resultMarks(event.event, marks[event.event], event.taints)}
        ${!event.known && (event.silent?.length ? badge("no response", "bad") : badge(event.removed ?? MISSING[event.missing] ?? "causes unknown", "warn"))}
        ${event.truncated && badge(`${event.causes.length} of ${event.parents ?? "its"} causes`, "warn")}
        <a class="when" href=${href("why", event.event)}>${event.time ? moment(event.time / 1e6) : "open"}</a>
      </div>
      <ul>
        ${below(event.causes.slice(0, CAUSES_OPEN))}
        ${rest.length > 0 && html`<li><details><summary>${plural(rest.length, "more cause")}</summary><ul>${below(rest)}</ul></details></li>`}
      </ul>
    </li>`;
}

const LACKING = [
  ["Time", (event) => moment(event.time / 1e6), "time"],
  ["Route", (event) => routeLink(event.route)],
  ["Key", (event) => [event.device, event.key].filter((part) => part !== null).join(" / ") || "–", "field"],
  ["Value", (event) => html`<span class="name">${event.value}</span>`, "wide"],
  ["Causes", (event) => html`<a href=${href("why", event.event)}>Why?</a>`, "last"],
];

const remark = ([[text, events], omitted]) => html`
  <p class="note">${prose(text.replace(/^(it|in|input|not) /, (word) => word[0].toUpperCase() + word.slice(1)))}</p>
  ${events.length > 0 && html`<${Table} columns=${LACKING} rows=${events} first=${FIRST_ROWS} />`}
  ${omitted > 0 && note(`And ${plural(omitted, "more event")}, which \`meshfold why --expand\` lists.`)}`;

const changedInputs = (word, { events, omitted }) => [
  events.map((event) => html`
    <div>
      ${word} ${event.route ? routeLink(event.route) : "an unknown or hidden event"} ${event.key != null && badge(event.key)}${event.value && html`<code>${event.value}</code>`}
      ${" "}<a href=${href("why", event.event)}>${event.time ? moment(event.time / 1e6) : "open"}</a>
    </div>`),
  omitted > 0 && html`<div>${word} ${plural(omitted, "more event")}</div>`,
];

function Versions({ versions, shown }) {
  const marksOf = (version) => (version.withdrawn ? ["withdrawn"] : version === versions.at(-1) ? [] : ["replaced"]);
  const hasInputs = versions.some(({ added, removed }) => added.events.length + removed.events.length > 0);
  const columns = [
    ["Changed", ({ changed }) => (changed === null ? "first version" : moment(changed / 1e6)), "time"],
    ["Value", (version) => html`<span class="name ${marksOf(version)}">${version.value}</span> ${resultMarks(version.event, marksOf(version))}`, hasInputs ? "" : "wide"],
    ["By", (version) => version.author],
    ...(hasInputs ? [["Changed input", ({ added, removed }) => [changedInputs("with", added), changedInputs("without", removed)], "wide"]] : []),
    ["Causes", ({ event }) => (event === shown ? "below" : html`<a href=${href("why", event)}>Why?</a>`), "last"],
  ];
  return html`<${Card} title="Versions" aside="The last one counts."><${Table} columns=${columns} rows=${versions} /><//>`;
}

function Trace({ spans, silent }) {
  const begin = Math.min(...spans.map((span) => span.start_ns));
  const share = (ns) => `${(100 * ns) / (Math.max(...spans.map((span) => span.end_ns)) - begin || 1)}%`;
  const bar = (span) => html`<div class="span" style=${{ marginLeft: share(span.start_ns - begin), width: share(span.end_ns - span.start_ns) }} />`;
  const columns = [
    ["Node", (span) => span.service],
    ["Span", (span) => [span.name, span.error && badge(span.error, "bad")]],
    ["Start", (span) => duration((span.start_ns - begin) / 1e6), "number"],
    ["Timeline", bar, "wide"],
  ];
  return html`<${Table} columns=${columns} rows=${spans} empty=${NO_SPANS} />${unresponsive(silent)}`;
}

function Causes({ event }) {
  const [offset, setOffset] = useState(0);
  const feed = useFeed("why", offset ? `${event} ${offset}` : event, { isLast: (data) => data.trace });
  if (!feed.data) return waiting(feed);
  const { tree, marks, versions, remarks, trace } = feed.data;
  const pages = tree.stored && tree.truncated && html`
    <button disabled=${!offset} onClick=${() => setOffset(offset - PAGE_CAUSES)}>Previous causes</button>
    <button disabled=${tree.causes.length < PAGE_CAUSES || offset + PAGE_CAUSES >= tree.parents} onClick=${() => setOffset(offset + PAGE_CAUSES)}>Next causes</button>`;
  return html`
    ${versions.length > 0 && html`<${Versions} versions=${versions} shown=${tree.event} />`}
    <${Card} title="Causes" aside=${pages}><ul class="tree">${cause(tree, marks)}</ul>${!complete(tree) && note(NOT_RETAINED)}${unresponsive(tree.silent)}<//>
    ${remarks?.length > 0 && html`<${Card} title="What it lacks">${remarks.map(remark)}<//>`}
    <${Card} title="Trace" aside=${trace?.trace_id && html`<code>${trace.trace_id}</code>`}>${trace ? html`<${Trace} ...${trace} />` : waiting(feed)}<//>`;
}

export function WhyView({ subject }) {
  const submit = (event) => {
    event.preventDefault();
    location.hash = href("why", event.target.elements.event.value.trim());
  };
  return html`
    <${Head} title="Why" about="The events that caused an event, on all machines.">
      <form onSubmit=${submit}><input name="event" aria-label="Event id" placeholder="Event id" defaultValue=${subject} /><button>Explain</button></form>
    <//>
    ${subject ? html`<${Causes} key=${subject} event=${subject} />` : html`<${Card} title="Causes">${note("Paste an `event.id`, or open a route and choose “Why?” beside a value.")}<//>`}`;
}

// A table of events with a column for each field, and the head of the pages of a route.
import { html } from "./vendor/preact.js";
import { href, moment, plural } from "./format.js";
import { Head, Table, Tabs, badge, resultMarks, secrecy } from "./parts.js";

const COLUMNS_MAX = 24;
const NUMBER = /^(-?\d+(\.\d+)?(e[-+]?\d+)?|null)$/;
const picture = (event) => event.picture && html`<img class="tensor" src=${event.picture} alt="A picture of the value" />`;
const textOf = (event, field) => event.cells.find(([name]) => name === field)?.[1];
const timeCell = (ms) => (ms === undefined ? "–" : html`<span title=${new Date(ms)}>${moment(ms)}</span>`);
// The end of a window stands for the time of its result, which is 1 ns earlier.
const WINDOW_COLUMNS = [
  ["Window start", (event) => timeCell(event.bounds_ms.window_start), "time"],
  ["Window end", (event) => timeCell(event.bounds_ms.window_end), "time"],
];

function timeColumns(events) {
  const results = events.filter((event) => "window_end" in event.bounds_ms).length;
  const time = ["Time", (event) => timeCell(event.time_ms), "time"];
  return results === 0 ? [time] : results === events.length ? WINDOW_COLUMNS : [time, ...WINDOW_COLUMNS];
}

function fieldColumn(field, events) {
  const isNumber = events.every((event) => NUMBER.test(textOf(event, field) ?? "null"));
  const cell = (event) => {
    const text = textOf(event, field);
    return text === undefined ? "" : html`<span class="name ${event.marks.join(" ")}">${text}</span>`;
  };
  return [field, cell, isNumber ? "number" : "field"];
}

/** `select` returns the URL that shows only one "device" or "key". */
export function EventTable({ events, empty, first, select }) {
  const part = (name) => (event) => (event[name] === null ? "–" : select ? html`<a href=${select(name, event[name])}>${event[name]}</a>` : event[name]);
  const fields = [...new Set(events.flatMap((event) => event.cells.map(([name]) => name)))].slice(0, COLUMNS_MAX);
  const hidden = (event) => event.more_fields + event.cells.filter(([name]) => !fields.includes(name)).length;
  const remarks = (event) => [
    resultMarks(event.id, event.marks, event.taints),
    hidden(event) > 0 && badge(plural(hidden(event), "more field")),
  ];
  const columns = [
    ...timeColumns(events),
    ...(events.some((event) => event.device !== null) ? [["Device", part("device"), "field"]] : []),
    ...(events.some((event) => event.key !== null) ? [["Key", part("key"), "field"]] : []),
    ...(events.some((event) => event.picture) ? [["Preview", picture, "field"]] : []),
    ...fields.map((field) => fieldColumn(field, events)),
    ["Causes", (event) => html`${remarks(event)} <a href=${href("why", event.id)}>Why?</a>`, "last"],
  ];
  return html`<${Table} columns=${columns} rows=${events} id=${(event) => event.id} empty=${empty} first=${first} />`;
}

export function RouteHead({ name, route, current }) {
  const owners = route.owners.length > 3 ? plural(route.owners.length, "node") : route.owners.join(", ");
  const links = [["Live", href("live", name)], ["History", href("history", name)]];
  return html`
    <${Head} title=${name} about=${html`${route.stored && badge("stored", "good")}${route.local && badge("local", "good")}${secrecy(route.secrecy)} ${owners && `${route.local ? "Stored only on" : "Shared by"} ${owners}`}`}>
      ${route.stored && html`<${Tabs} label="Pages of this route" links=${links} current=${current} />`}
    <//>`;
}

// The stored events of a route. The URL has the whole query: last or since and until, device, key, before, and field.
import { html, useMemo, useState } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { ChartCard } from "../chart.js";
import { EventTable, RouteHead } from "../events.js";
import { byName, clock, count, href, plural, queryOf } from "../format.js";
import { useRoutes } from "../model.js";
import { Card, Choice, note, problem, waiting } from "../parts.js";

const HOUR_MS = 3_600_000;
const SPANS = { hour: ["Last hour", HOUR_MS], day: ["Last day", 24 * HOUR_MS], week: ["Last week", 7 * 24 * HOUR_MS], all: ["All", null] };
const NO_RANGE = { last: null, since: null, until: null, before: null };
const timeOf = (text) => (text ? Date.parse(text) : null);
/** A time as an input of the type datetime-local has it. */
const localText = (ms) => (ms === null || Number.isNaN(ms) ? "" : new Date(ms - 60_000 * new Date(ms).getTimezoneOffset()).toISOString().slice(0, 19));
/** The query of the URL as it is now, because choosing a field replaces it without a visit. */
const linkWith = (route, changes) => href("history", route, { ...Object.fromEntries(queryOf(location.hash)), ...changes });

function Pages({ route, data: { rows, events, skipped, newer, older } }) {
  const turn = (title, before) => html`<button disabled=${before === null} onClick=${() => location.assign(linkWith(route, { before: before || null }))}>${title}</button>`;
  return (newer !== null || older !== null) && html`
    <span>${count(skipped + Math.min(1, rows.length))} to ${count(skipped + rows.length)} of ${count(events)}</span>
    ${turn("Newest", newer && "")}${turn("Newer", newer)}${turn("Older", older)}`;
}

function Stored({ route, feed, field }) {
  if (!feed.data || feed.error) return html`<${Card} title="Stored events">${waiting(feed)}<//>`;
  const { events, share, rows, points, gaps, more_gaps: moreGaps } = feed.data;
  if (!rows) {
    return html`
      <${Card} title="Stored events">
        <p class="note" aria-busy="true"><progress value=${share} aria-label="Progress of the query" /> ${plural(events, "event")} so far</p>
      <//>`;
  }
  const onChoose = (chosen) => history.replaceState(null, "", linkWith(route, { field: chosen }));
  const select = (part, value) => linkWith(route, { [part]: value, before: null });
  return html`
    <${ChartCard} title="Lowest and highest values" points=${points} rounds=${feed.data.rounds} first=${field} onChoose=${onChoose} />
    ${gaps.length > 0 && html`<${Card} title="Gaps">${gaps.map(problem)}${moreGaps > 0 && note(`And ${plural(moreGaps, "more gap")}.`)}<//>`}
    <${Card} title=${plural(events, "stored event")} aside=${html`<${Pages} route=${route} data=${feed.data} />`}>
      <div class="paged"><${EventTable} events=${rows} first=${rows.length} select=${select} empty="No stored event matches this selection." /></div>
    <//>`;
}

/** A field for a device or a key, which suggests those on the page. */
function Part({ name, label, value, rows = [] }) {
  const known = [...new Set(rows.map((row) => row[name]).filter(Boolean))].sort(byName);
  return html`
    <label>${label} <input class="part" name=${name} list="${name}-list" placeholder="all" defaultValue=${value ?? ""} /></label>
    <datalist id="${name}-list">${known.map((text) => html`<option value=${text} />`)}</datalist>`;
}

function Query({ route, query, refresh }) {
  const isRange = query.has("since") || query.has("until");
  const last = isRange ? null : Object.hasOwn(SPANS, query.get("last")) ? query.get("last") : "day";
  const [since, until] = ["since", "until"].map((name) => timeOf(query.get(name)));
  const [device, key] = [query.get("device"), query.get("key")];
  const [now] = useState(Date.now);
  const subject = { route, since_ms: isRange ? since : SPANS[last][1] && now - SPANS[last][1], until_ms: until, device, key, before: query.get("before") ?? "" };
  const widen = (data) => data.rows && !data.events && !isRange && !query.has("last") && location.replace(linkWith(route, { last: "all" }));
  const feed = useFeed("history", JSON.stringify(subject), { isLast: (data) => data.is_last, onData: widen });
  const go = (changes) => {
    const url = linkWith(route, changes);
    return url === location.hash ? refresh() : location.assign(url);
  };
  const submit = (event) => {
    event.preventDefault();
    const typed = (name) => event.target.elements[name].value || null;
    const [from, to] = ["since", "until"].map((name) => typed(name) && new Date(typed(name)).toISOString());
    go({ ...NO_RANGE, last: from || to ? null : last ?? "all", since: from, until: to, device: typed("device"), key: typed("key") });
  };
  const choose = (title) => go({ ...NO_RANGE, last: Object.keys(SPANS).find((name) => SPANS[name][0] === title) });
  return html`
    <div class="tools">
      <div class="aside"><${Choice} titles=${Object.values(SPANS).map(([title]) => title)} chosen=${SPANS[last]?.[0]} choose=${choose} /></div>
      <div class="aside">${feed.data?.rows && html`<span class="plain">As of ${clock(feed.data.as_of_ms)}</span>`}<button onClick=${refresh}>Refresh</button></div>
    </div>
    <form onSubmit=${submit}>
      <label>From <input type="datetime-local" name="since" step="1" defaultValue=${localText(since)} /></label>
      <label>to <input type="datetime-local" name="until" step="1" defaultValue=${localText(until)} /></label>
      <${Part} name="device" label="Device" value=${device} rows=${feed.data?.rows} />
      <${Part} name="key" label="Key" value=${key} rows=${feed.data?.rows} />
      <button>Show</button>
    </form>
    ${[since, until].some(Number.isNaN) ? problem("The link has an invalid time. Choose a range.") : html`<${Stored} route=${route} feed=${feed} field=${query.get("field")} />`}`;
}

export function HistoryView({ mesh, subject }) {
  const [refreshes, setRefreshes] = useState(0);
  const query = useMemo(() => queryOf(location.hash), [refreshes]);
  const route = { owners: [], ...useRoutes(mesh).find(({ name }) => name === subject), stored: true };
  return html`
    <${RouteHead} name=${subject} route=${route} current="History" />
    <${Query} key=${refreshes} route=${subject} query=${query} refresh=${() => setRefreshes(refreshes + 1)} />`;
}

// The stored events of a route in a span of time.
import { html, useState } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { ChartCard } from "../chart.js";
import { EventTable, RouteHead } from "../events.js";
import { count, plural } from "../format.js";
import { useRoutes } from "../model.js";
import { Card, Choice, note, problem, waiting } from "../parts.js";

const HOUR_MS = 3_600_000;
const FIRST_ROWS = 15;
const SPANS = { "Last hour": HOUR_MS, "Last day": 24 * HOUR_MS, "Last week": 7 * 24 * HOUR_MS, All: null };
const spanOf = (title) => ({ title, requested: Date.now(), since_ms: SPANS[title] && Date.now() - SPANS[title] });

function Stored({ route, span, onEmpty }) {
  const feed = useFeed("history", JSON.stringify({ route, since_ms: span.since_ms, until_ms: span.until_ms }), { once: true, onData: (data) => data.rows?.length === 0 && onEmpty?.() });
  if (!feed.data) return html`<${Card} title="Stored events">${waiting(feed)}<//>`;
  const { events, share, rows, points, gaps, more_gaps: moreGaps } = feed.data;
  if (!rows) {
    return html`
      <${Card} title="Stored events">
        <p class="note" aria-busy="true"><progress value=${share} aria-label="Progress of the query" /> ${plural(events, "event")} so far</p>
      <//>`;
  }
  return html`
    <${ChartCard} title="Lowest and highest values" points=${points} />
    ${gaps.length > 0 && html`<${Card} title="Gaps">${gaps.map(problem)}${moreGaps > 0 && note(`And ${plural(moreGaps, "more gap")}.`)}<//>`}
    <${Card} title=${plural(events, "stored event")} aside=${events > rows.length && `The table has the newest ${count(rows.length)}`}>
      <${EventTable} events=${rows} first=${FIRST_ROWS} empty="There are no stored events in this time range." />
      ${events > rows.length && note(`To see earlier events, choose an earlier end time, or export all events to a file: meshfold route export ${route} events.csv`)}
    <//>`;
}

export function HistoryView({ mesh, subject }) {
  const [span, setSpan] = useState(() => ({ ...spanOf("Last day"), isDefault: true }));
  const route = { owners: [], ...useRoutes(mesh).find(({ name }) => name === subject), stored: true };
  const submit = (event) => {
    event.preventDefault();
    const [since, until] = ["since", "until"].map((name) => event.target.elements[name].value).map((text) => (text ? new Date(text).getTime() : null));
    setSpan({ requested: Date.now(), since_ms: since, until_ms: until });
  };
  return html`
    <${RouteHead} name=${subject} route=${route} current="History" />
    <div class="tools">
      <div class="aside"><${Choice} titles=${Object.keys(SPANS)} chosen=${span.title} choose=${(title) => setSpan(spanOf(title))} /></div>
      <form onSubmit=${submit}>
        <label>From <input type="datetime-local" name="since" step="1" /></label>
        <label>to <input type="datetime-local" name="until" step="1" /></label>
        <button>Show</button>
      </form>
    </div>
    <${Stored} key=${`${span.title} ${span.requested}`} route=${subject} span=${span} onEmpty=${span.isDefault ? () => setSpan(spanOf("All")) : undefined} />`;
}

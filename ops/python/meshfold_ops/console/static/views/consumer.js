// One consumer: its stages, its progress, and what its results lack.
import { html } from "../vendor/preact.js";
import { useFeed } from "../api.js";
import { byName, clock, count, duration, href, plural, sum } from "../format.js";
import { Fresh, unknown } from "../freshness.js";
import { Card, Head, Metrics, Table, badge, note, reasons, routeLink, waiting } from "../parts.js";
import { Stages } from "../stages.js";
import { deadOf, hostsOf, lagOf, taskState, traitsOf } from "./consumers.js";
import { Letters } from "./problems.js";

const FIRST_ROWS = 8;
const NOT_RUNNING = "This is known only while the consumer runs.";
const hostLink = (name) => html`<a href=${href("consumers", name)}>${name}</a>`;
const ORIGINS = [
  ["Producer", (origin) => html`<b>${origin.producer}</b> ${origin.key !== null && badge(`key ${origin.key}`)}${origin.reported_cause && badge(`reports waiting for ${origin.reported_cause}`, "warn")}`],
  ["Route", (origin) => routeLink(origin.route), "wide"],
  ["Since", (origin) => clock(origin.since_ms), "number"],
];
const GAPS = [
  ["Device", (gap) => html`<b>${gap.device || "–"}</b>`],
  ["Route", (gap) => (gap.route ? routeLink(gap.route) : "–")],
  ["Cause", (gap) => gap.text, "wide"],
  ["From", (gap) => (gap.since_ns ? clock(gap.since_ns / 1e6) : "unknown"), "number"],
  ["To", (gap) => (gap.until_ns === null ? "unknown" : clock(gap.until_ns / 1e6)), "number"],
  ["State", (gap) => badge(gap.state, gap.state === "open" ? "bad" : "warn")],
];
const TASKS = [
  ["Partition", (task) => task.task],
  ["Node", (task) => hostLink(task.node)],
  ["State", taskState],
  ["Lag", lagOf, "number"],
  ["Dead letters", (task) => deadOf(task, count(task.dead)), "number"],
];

function pendingRepairs(repairs) {
  if (!repairs) return ["Pending repairs", unknown(NOT_RUNNING)];
  const waited = repairs.pending > 0 && repairs.wait_s > 0 && badge(`for ${duration(1000 * repairs.wait_s)}`, "warn");
  return [html`Pending repairs ${waited}`, count(repairs.pending), repairs.pending && "warn"];
}

function metricsOf({ consumer, watermark_ms: watermark, repairs }) {
  const { counters, dropped, dead, kind } = consumer;
  const counted = (name) => (counters ? count(counters[name] ?? 0) : "–");
  const drops = sum(Object.values(dropped ?? {}));
  return [
    ["Lag, in events", lagOf(consumer)],
    ["Read", counted("read")],
    ...(kind === "pipeline" ? [["Published", counted("published")], ["Watermark", watermark === null ? "–" : clock(watermark)], pendingRepairs(repairs)] : []),
    [html`Dropped ${drops > 0 && reasons(dropped)}`, dropped ? count(drops) : "–", drops && "warn"],
    ["Dead letters", deadOf(consumer, count(dead)), dead && "warn"],
  ];
}

function Rewind({ consumer, replayed }) {
  const text = replayed === null ? "The progress is not known." : `${Math.floor(100 * replayed)} % of the stored input is read. The rewind ends when its results are stored.`;
  return consumer.is_rewinding && html`
    <${Card} title="Rewind"><p class="note rewind"><progress value=${replayed ?? undefined} aria-label="Progress of the rewind" /> ${text}</p><//>`;
}

function Gaps({ rows, omitted }) {
  const gaps = rows.map(([gap, text]) => ({ ...gap, text })).sort((a, b) => byName(a.device, b.device));
  return html`
    <${Card} title="Gaps" aside=${gaps.length > 0 && html`A rewind corrects the results of filled gaps. <a href="#/problems">What to do</a>`}>
      <${Table} columns=${GAPS} rows=${gaps} first=${FIRST_ROWS} empty="None, or all are accepted." />
      ${omitted > 0 && note(`And ${plural(omitted, "more gap")}.`)}
    <//>`;
}

export function ConsumerView({ mesh, subject }) {
  const feed = useFeed("consumer", subject);
  if (!feed.data) return html`<${Head} title=${subject.split("/")[0]} />${waiting(feed)}`;
  const { consumer, drawing, waiting_for: origins, gaps, letters, closed_until_ms: closed } = feed.data;
  const missing = consumer.counters ? "Your role may not see this." : NOT_RUNNING;
  const about = html`
    ${taskState(consumer)}${consumer.pending && badge(`${consumer.pending} pending`, "warn")}${traitsOf(consumer)}
    ${" on "}${hostsOf(consumer).map((name, place) => [place > 0 && ", ", hostLink(name)])}${closed !== null && `. Its results before ${clock(closed)} are closed.`}`;
  return html`<${Fresh} of=${feed}>
    <${Head} title=${consumer.name} about=${about} />
    <${Metrics} items=${metricsOf(feed.data)} />
    <${Rewind} ...${feed.data} />
    <${Card} title="Stages">
      ${Object.keys(drawing.boxes).length ? html`<${Stages} label="Stages of ${consumer.name}" drawing=${drawing} mesh=${mesh} />` : note(missing)}
    <//>
    ${consumer.kind === "pipeline" && html`
      <${Card} title="Waiting for">
        ${origins ? html`<${Table} columns=${ORIGINS} rows=${origins} first=${FIRST_ROWS} empty="No result is overdue because of a producer." />` : note(missing)}
      <//>`}
    ${gaps ? html`<${Gaps} ...${gaps} />` : html`<${Card} title="Gaps">${note(missing)}<//>`}
    ${letters.dead > 0 && html`<${Letters} held=${letters} mayChange=${mesh.administers} title=${plural(letters.dead, "dead letter")} />`}
    ${consumer.tasks.length > 1 && html`<${Card} title="Partitions"><${Table} columns=${TASKS} rows=${consumer.tasks} first=${FIRST_ROWS} /><//>`}<//>`;
}

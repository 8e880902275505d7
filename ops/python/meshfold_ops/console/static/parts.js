// The elements that all views are made of.
import { html, useState } from "./vendor/preact.js";
import { act } from "./api.js";
import { count, href, prose } from "./format.js";
import { Fresh } from "./freshness.js";

const PAGE_ROWS = 50;
/** The tone and the meaning of each mark of a result. */
const MARKS = {
  withdrawn: ["bad", "It no longer counts, and has no new value"],
  replaced: ["bad", "A correction, a later update or a rewind has taken its place"],
  provisional: ["provisional", "Its window still waits for input"],
  tainted: ["warn", "It may be incomplete or unreliable"],
  corrected: ["good", "It has replaced an earlier value"],
  recomputed: ["good", "A rewind or a repair has computed it afterwards"],
  closed: ["", "Late input and corrections no longer change it"],
};
export const SITE_TONES = { current: "good", lagging: "warn", waiting: "warn", offline: "warn", blocked: "bad", stopped: "bad" };
export const ICONS = {
  map: "M1.5 6h4v4h-4zM10.5 2h4v4h-4zM10.5 10h4v4h-4zM5.5 8H8m2.5-4H8v8h2.5",
  routes: "M2 5h11m-3-3 3 3-3 3M2 11h6m2 0h1m2 0h1",
  why: "M3 2v10h5M3 6h5m2-1.5h4v3h-4zM10 10.5h4v3h-4z",
  access: "M3.5 7h9v7h-9zM5.5 7V4.5a2.5 2.5 0 0 1 5 0V7",
  open: "M3.5 7h9v7h-9zM5.5 7V4a2.5 2.5 0 0 1 5-.5",
  health: "M1 8h3l2-5 4 10 2-5h3",
  consumers: "M5 3h6v10H5zM1 6h4m-4 4h4m6-2h4",
  problems: "M8 2 1.5 13.5h13zM8 6.5v3m0 2v.01",
  rules: "M3.5 2h9v12h-9zM6 5.5h4M6 8h4m-4 2.5h2",
  leader: "M3 13 2 5l3.5 3L8 3l2.5 5L14 5l-1 8z",
  sites: "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2zM2 8h12M8 2c-3.5 3-3.5 9 0 12 3.5-3 3.5-9 0-12",
  theme: "M13.5 9.5A6 6 0 1 1 6.5 2.5a5 5 0 0 0 7 7z",
};

export const Icon = ({ name }) => html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${ICONS[name]} /></svg>`;
export const badge = (text, tone = "") => html`<span class="badge ${tone}">${text}</span>`;
export const routeLink = (name, view = "route") => html`<a class="name" href=${href(view, name)}>${name}</a>`;
/** `node` is empty for a consumer with failover. */
export const consumerLink = (name, node) => html`<a href=${href("consumer", node ? `${name}/${node}` : name)}>${name}</a>`;
export const note = (text) => html`<p class="note">${prose(text)}</p>`;
export const problem = (text) => html`<p class="problem" role="alert">${prose(text)}</p>`;
export const waiting = (feed) => (feed.error ? problem(feed.error) : html`<p class="note" aria-busy="true">Querying the mesh…</p>`);
export const unresponsive = (silent = []) => silent.map((node) => problem(`No response from ${node}`));
export const secrecy = (kind) => kind && (kind === "none" ? badge("plaintext", "warn") : badge("encrypted", "good"));

/** The state of a result, as `result_marks.py` has decided it. A tainted one names its taints, and a corrected one leads to its versions. */
export const resultMarks = (id, marks = [], taints = []) => marks.map((mark) => {
  const [tone, meaning] = MARKS[mark];
  return id && mark === "corrected"
    ? html`<a class="badge ${tone}" title=${meaning} href=${href("why", id)}>${mark}</a>`
    : html`<span class="badge ${tone}" title=${meaning}>${mark === "tainted" ? `tainted: ${taints.join(", ")}` : mark}</span>`;
});

export function reasons(counts = {}) {
  const nonzero = Object.entries(counts).filter(([, number]) => number);
  return nonzero.length ? nonzero.map(([reason, number]) => badge(`${reason} ${count(number)}`, "warn")) : "0";
}

export const Head = ({ title, about, children }) => html`
  <header class="head"><div><h1>${title}</h1><p>${about}</p></div>${children}</header>`;

/** `feed` is the state of the feed that it shows. */
export const Card = ({ title, aside, feed, children }) => html`
  <section class="card"><header><h2>${title}</h2>${aside && html`<div class="aside">${aside}</div>`}</header><${Fresh} of=${feed?.data && feed}>${children}<//></section>`;

export const Metrics = ({ items }) => html`
  <dl class="metrics">${items.map(([name, value, tone]) => html`<div><dt>${name}</dt><dd class=${tone || ""}>${value}</dd></div>`)}</dl>`;

/** Links to the pages of one subject. Each is [title, URL]. */
export const Tabs = ({ label, links, current }) => html`
  <nav class="tabs" aria-label=${label}>${links.map(([title, url]) => html`<a href=${url} aria-current=${title === current ? "page" : undefined}>${title}</a>`)}</nav>`;

/** Buttons of which one is pressed. */
export const Choice = ({ titles, chosen, choose }) => titles.map((title) => html`
  <button aria-pressed=${title === chosen} onClick=${() => choose(title)}>${title}</button>`);

/** A search field whose text is part of the URL. Returns the field, and a test for rows. */
export function useFilter(view, first, label) {
  const [text, setText] = useState(first);
  const change = ({ target }) => {
    setText(target.value);
    history.replaceState(null, "", href(view, target.value));
  };
  const words = text.toLowerCase().split(" ");
  return [
    html`<input type="search" aria-label=${label} placeholder=${label} value=${text} onInput=${change} />`,
    (...texts) => !text || words.every((word) => texts.join(" ").toLowerCase().includes(word)),
  ];
}

/** Each column is [title, function of the row, class]. `shown` completes the rows that are drawn, which are the `first` ones until more are wanted. */
export function Table({ columns, rows, empty, id, shown = (row) => row, first = PAGE_ROWS }) {
  const [most, setMost] = useState(first);
  if (!rows.length) return note(empty);
  const line = (row) => html`<tr key=${id?.(row)}>${columns.map(([, cell, kind]) => html`<td class=${kind}>${cell(row)}</td>`)}</tr>`;
  return html`
    <div class="scroll" tabindex="0"><table>
      <thead><tr>${columns.map(([title, , kind]) => html`<th scope="col" class=${kind}>${title}</th>`)}</tr></thead>
      <tbody>${rows.slice(0, most).map(shown).map(line)}</tbody>
    </table></div>
    ${rows.length > most && html`<p class="note">${most} of ${count(rows.length)} <button onClick=${() => setMost(most * 2)}>Show more</button></p>`}`;
}

/** A button that changes the mesh, after a confirmation. `done` is shown on success. */
export function Action({ name, subject, confirmation, done, children }) {
  const [state, setState] = useState({});
  const click = async () => {
    if (!confirm(confirmation)) return;
    setState({ busy: true });
    const error = await act(name, subject);
    setState({ error, done: !error });
  };
  return html`${state.done && done && html`<span class="done" role="status">${done}</span>`}<button disabled=${state.busy} onClick=${click}>${children}</button>${state.error && problem(state.error)}`;
}

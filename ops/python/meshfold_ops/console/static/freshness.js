// Every figure is current, stale or unknown. This module decides which, by the browser's clock, and shows it.
import { createContext, html, useContext } from "./vendor/preact.js";
import { clock, duration, prose } from "./format.js";
import { LOST } from "./stream.js";

/** Seconds after which a node's response is stale, and after which a console that sends nothing counts as lost. */
const [STALE_S, LOST_S] = [15, 5];
const NO_BROKER = "The broker is unreachable.";
/** Whether everything around an element is stale already. */
const InStale = createContext(false);

export const secondsSince = (ms) => Math.max(0, Date.now() - ms) / 1000;
const ageText = (seconds) => (seconds < 1 ? "< 1 s" : seconds < 120 ? `${Math.round(seconds)} s` : duration(1000 * seconds));

/** Why the whole page is stale, and since when, in the form of a feed's state. Nothing if it is not. */
export function outageOf(feed) {
  const { now, mesh: { broker_lost_at: lostAt } } = feed.data;
  const at = feed.at - 1000 * (now - (lostAt ?? now));
  if (feed.error || secondsSince(feed.at) > LOST_S) return { error: feed.error ?? LOST, at, isConsoleLost: true };
  return lostAt === null ? undefined : { error: NO_BROKER, at };
}

/** What a feed shows. After an `error` it is marked as stale, below a line that says why and since when. */
export function Fresh({ of: { error, at } = {}, children }) {
  const inStale = useContext(InStale);
  const since = at && ` The values are from ${clock(at)}, ${ageText(secondsSince(at))} ago.`;
  return html`
    <div class="fresh" data-state=${error ? "stale" : undefined}>
      ${error && !inStale && html`<p class="outage" role="status"><b>Stale.</b>${since} ${prose(error[0].toUpperCase() + error.slice(1))}</p>`}
      <${InStale.Provider} value=${inStale || Boolean(error)}>${children}<//>
    </div>`;
}

const ageOf = (mesh, responses) => Math.max(...responses.map((response) => mesh.now - response.at));
const isStale = (mesh, responses) => Boolean(mesh.outage) || responses.some((response) => response.isLast) || ageOf(mesh, responses) > STALE_S;
const marked = (state, title, value) => html`<span class="figure" data-state=${state} title=${title}>${value}</span>`;

export const unknown = (why = "Nothing measures this") => marked("unknown", why, "–");
export const stale = (value, why) => marked("stale", `Stale: ${why}`, value);

/**
 * A figure that is computed from some responses of nodes. Each has its time `at`, and `isLast` if its node has stopped responding.
 * `missing` names the nodes whose share in a sum is not known.
 */
export function figure(mesh, responses, value, missing = []) {
  const why = missing.length ? `Not known of ${missing.slice(0, 5).join(", ")}${missing.length > 5 ? " and others" : ""}` : undefined;
  if (!responses.length || (why && /^0(\/s)?$/.test(value))) return unknown(why);
  const shown = why ? html`${value}${marked("unknown", why, " + ?")}` : value;
  return isStale(mesh, responses) ? stale(shown, `measured ${ageText(ageOf(mesh, responses))} ago`) : marked("current", undefined, shown);
}

/** The age of the oldest of some responses. */
export function age(mesh, responses) {
  const seconds = ageOf(mesh, responses);
  return figure(mesh, responses, html`<span class="age" data-seconds=${seconds.toFixed(1)}>${ageText(seconds)}</span>`);
}

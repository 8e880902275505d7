// Numbers, times, addresses and messages as text.
import { html } from "./vendor/preact.js";

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const whole = new Intl.NumberFormat("en");
const time = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const day = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" });
const isToday = (ms) => new Date(ms).toDateString() === new Date().toDateString();
const dayOf = (ms) => (isToday(ms) ? "" : `${day.format(ms)}, `);

export const short = (number) => compact.format(number);
export const count = (number) => whole.format(number);
export const rate = (hz) => `${short(Number(hz.toFixed(2)))}/s`;
/** A time, with its date unless that is today. */
export const clock = (ms) => dayOf(ms) + time.format(ms);
export const date = (ms) => `${day.format(ms)}, ${time.format(ms)}`;
/** Compares names as people do: van-2 comes before van-10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;
export const moment = (ms) => `${clock(ms)}.${String(Math.floor(ms) % 1000).padStart(3, "0")}`;
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const sum = (items, of = (item) => item) => items.reduce((total, item) => total + of(item), 0);
export const clip = (text, most) => (text.length > most ? `${text.slice(0, most - 1)}…` : text);
export const queryOf = (url) => new URLSearchParams(url.split("?").slice(1).join("?"));

/** The URL of a view. Entries of the query that are null are omitted. */
export function href(view, subject, query = {}) {
  const search = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value !== null)));
  return `#/${view}/${encodeURIComponent(subject).replaceAll("%2F", "/")}${search && `?${search}`}`;
}

const ISO_TIME = /\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z/g;
const withLocalTimes = (text) => text.replace(ISO_TIME, (iso) => (Number.isNaN(Date.parse(iso)) ? iso : date(Date.parse(iso))));
/** A message in which `this` is a command, and so is an end such as ": meshfold status". Times outside of commands are local. */
export const prose = (text) => text.replace(/: (meshfold [^`;]+)$/, ": `$1`").split("`").map((part, place) => (place % 2 ? html`<code>${part}</code>` : withLocalTimes(part)));

export function size(bytes) {
  const [step, unit] = [[2 ** 30, "GiB"], [2 ** 20, "MiB"], [2 ** 10, "KiB"]].find(([step]) => bytes >= step) ?? [];
  return step ? `${(bytes / step).toFixed(1)} ${unit}` : `${bytes} B`;
}

export const ago = (seconds) => (seconds < 2 ? "just now" : `${duration(1000 * seconds)} ago`);

export function duration(ms) {
  const units = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"], [1000, "s"]];
  const [step, unit] = units.find(([step]) => Math.abs(ms) >= 2 * step) ?? [];
  return step ? `${Math.round(ms / step)} ${unit}` : `${Number(ms.toPrecision(3))} ms`;
}

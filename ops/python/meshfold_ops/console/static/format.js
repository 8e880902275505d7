// Numbers, times and addresses as text.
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
export const href = (view, subject) => `#/${view}/${encodeURIComponent(subject).replaceAll("%2F", "/")}`;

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

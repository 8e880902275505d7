// Numbers, times and addresses as text.
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const whole = new Intl.NumberFormat("en");
const time = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });

export const short = (number) => compact.format(number);
export const count = (number) => whole.format(number);
export const rate = (hz) => `${short(Number(hz.toFixed(2)))}/s`;
export const clock = (ms) => time.format(ms);
export const moment = (ms) => `${clock(ms)}.${String(Math.floor(ms) % 1000).padStart(3, "0")}`;
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const sum = (items, of = (item) => item) => items.reduce((total, item) => total + of(item), 0);
export const clip = (text, most) => (text.length > most ? `${text.slice(0, most - 1)}…` : text);
export const size = (bytes) => (bytes < 2 ** 30 ? `${Math.round(bytes / 2 ** 20)} MiB` : `${(bytes / 2 ** 30).toFixed(1)} GiB`);
export const href = (view, subject) => `#/${view}/${encodeURIComponent(subject).replaceAll("%2F", "/")}`;

export function duration(ms) {
  const units = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"], [1000, "s"]];
  const [step, unit] = units.find(([step]) => Math.abs(ms) >= 2 * step) ?? [];
  return step ? `${Math.round(ms / step)} ${unit}` : `${Number(ms.toPrecision(3))} ms`;
}

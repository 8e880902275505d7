// A line for each key, over event time.
import { html } from "./vendor/preact.js";
import { clock } from "./format.js";

const SERIES_MAX = 6;
const label = new Intl.NumberFormat("en", { maximumSignificantDigits: 12 });

/** About five round numbers that enclose a range, highest first. */
function ticks(low, high) {
  const rough = (Math.max(high - low, Math.abs(high) * 1e-6) || 1) / 4;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = low === high ? Math.abs(high) || 1 : power * [1, 2, 5, 10].find((factor) => factor * power >= rough);
  const [first, last] = [Math.floor(low / step), Math.floor(high / step) + 1];
  return Array.from({ length: last - first + 1 }, (_, place) => (last - place) * step);
}

/** Each point is [time in ms, key, numbers by field]. */
export function Chart({ points, field }) {
  const byKey = Map.groupBy(points.filter((point) => field in point[2]), (point) => point[1] ?? field);
  const keys = [...byKey.keys()].sort().slice(0, SERIES_MAX);
  const shown = keys.flatMap((key) => byKey.get(key));
  const [times, values] = [shown.map(([time]) => time), shown.map((point) => Number(point[2][field]))];
  const [begin, end, low, high] = [Math.min(...times), Math.max(...times), Math.min(...values), Math.max(...values)];
  const levels = ticks(low, high);
  const x = (time) => ((1000 * (time - begin)) / (end - begin || 1)).toFixed(1);
  const y = (value) => ((100 * (levels[0] - value)) / (levels[0] - levels.at(-1))).toFixed(2);
  const line = (key) => `M${byKey.get(key).map(([time, , numbers]) => `${x(time)},${y(numbers[field])}`).join("L")}h0`;
  return html`
    <div class="chart">
      <div class="levels">${levels.map((level) => html`<span>${label.format(level)}</span>`)}</div>
      <svg viewBox="0 0 1000 100" preserveAspectRatio="none" role="img" aria-label="${field}, between ${low} and ${high}">
        <path class="grid" d=${levels.map((level) => `M0,${y(level)}H1000`).join("")} />
        ${keys.map((key, place) => html`<path class="series-${place}" d=${line(key)} />`)}
      </svg>
      <div class="times">${[begin, (begin + end) / 2, end].map((time) => html`<span>${clock(time)}</span>`)}</div>
    </div>
    <p class="legend">
      ${keys.map((key, place) => html`<span><i class="series-${place}" />${key}</span>`)}
      ${byKey.size > keys.length && html`<span>${byKey.size - keys.length} more keys are not drawn</span>`}
    </p>`;
}

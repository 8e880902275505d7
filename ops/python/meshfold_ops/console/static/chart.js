// A line for each key over event time, or a band for many keys.
import { html, useState } from "./vendor/preact.js";
import { byName, clock, href } from "./format.js";
import { Card } from "./parts.js";

const SERIES_MAX = 6;
/** The last points, whose fields can be chosen. */
const FIELD_POINTS = 200;
const COLUMNS_MAX = 100;
const label = new Intl.NumberFormat("en", { maximumSignificantDigits: 12 });

/** About five round numbers that enclose a range, highest first. */
function ticks(low, high) {
  const rough = (Math.max(high - low, Math.abs(high) * 1e-6) || 1) / 4;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = low === high ? 10 ** Math.floor(Math.log10(Math.abs(high) || 1)) : power * [1, 2, 5, 10].find((factor) => factor * power >= rough);
  const [first, last] = [Math.floor(low / step), Math.floor(high / step) + 1];
  return Array.from({ length: last - first + 1 }, (_, place) => (last - place) * step);
}

/** Each point is [time in ms, key, numbers by field, event id, mark]. A click opens the causes of the nearest one.
 * With `rounds`, they are the extremes of many keys, each of which occurs about so often. */
function Chart({ points, field, isFleet, rounds }) {
  const having = points.filter((point) => Object.hasOwn(point[2], field));
  const apart = Map.groupBy(having, (point) => point[1] ?? field);
  // Keys such as the numbers of orders hardly come twice, so that their lines would be dots. Those of a fleet return.
  const isBand = rounds || (!isFleet && apart.size > SERIES_MAX && having.length < 2 * apart.size);
  const byKey = isBand ? new Map([["range of all keys", having]]) : apart;
  const keys = [...byKey.keys()].sort(byName).slice(0, SERIES_MAX);
  const shown = keys.flatMap((key) => byKey.get(key));
  const [times, values] = [shown.map(([time]) => time), shown.map((point) => Number(point[2][field]))];
  const [begin, end, low, high] = [Math.min(...times), Math.max(...times), Math.min(...values), Math.max(...values)];
  const levels = ticks(low, high);
  const x = (time) => ((1000 * (time - begin)) / (end - begin || 1)).toFixed(1);
  const y = (value) => ((100 * (levels[0] - value)) / (levels[0] - levels.at(-1))).toFixed(2);
  const line = (key) => `M${byKey.get(key).map(([time, , numbers]) => `${x(time)},${y(numbers[field])}`).join("L")}h0`;
  // A column is wide enough for a value of each key that recurs. Otherwise the order of the keys would look like a pattern.
  const columns = rounds >= 2 ? Math.min(COLUMNS_MAX, Math.ceil(0.7 * rounds)) : COLUMNS_MAX;
  const column = ([place, within]) => {
    const heights = within.map((point) => y(point[2][field]));
    return `M${(1000 * place) / columns},${Math.min(...heights)}h${1000 / columns}V${Math.max(...heights)}h${-1000 / columns}z`;
  };
  const band = () => [...Map.groupBy(shown, ([time]) => Math.min(columns - 1, Math.floor((x(time) * columns) / 1000)))].map(column).join("");
  const marks = [...Map.groupBy(shown.filter((point) => point[4]), (point) => point[4])];
  const dots = (marked) => marked.map(([time, , numbers]) => `M${x(time)},${y(numbers[field])}h0`).join("");
  const explain = ({ currentTarget, clientX, clientY }) => {
    const box = currentTarget.getBoundingClientRect();
    const distance = ([time, , numbers]) => Math.hypot(box.left + (box.width * x(time)) / 1000 - clientX, box.top + (box.height * y(numbers[field])) / 100 - clientY);
    location.hash = href("why", shown.reduce((nearest, point) => (distance(point) < distance(nearest) ? point : nearest))[3]);
  };
  return html`
    <div class="chart">
      <div class="levels">${levels.map((level) => html`<span>${label.format(level)}</span>`)}</div>
      <svg viewBox="0 0 1000 100" preserveAspectRatio="none" role="img" aria-label="${field}, between ${low} and ${high}" style=${{ cursor: "pointer" }} onClick=${explain}>
        <title>Click a point to see its causes</title>
        <path class="grid" d=${levels.map((level) => `M0,${y(level)}H1000`).join("")} />
        ${isBand ? html`<path class="band series-0" d=${band()} />` : keys.map((key, place) => html`<path class="series-${place}" d=${line(key)} />`)}
        ${marks.map(([mark, marked]) => html`<g class="mark ${mark}"><path d=${dots(marked)} /><path d=${dots(marked)} /></g>`)}
      </svg>
      <div class="times">${[begin, (begin + end) / 2, end].map((time) => html`<span>${clock(time)}</span>`)}</div>
    </div>
    <p class="legend">
      ${keys.map((key, place) => html`<span><i class="series-${place}" />${key}</span>`)}
      ${marks.map(([mark]) => html`<span><i class="mark ${mark}" />${mark}</span>`)}
      ${rounds && html`<span>Select a key or a device to see its line</span>`}
      ${byKey.size > keys.length && html`<span>${byKey.size - keys.length} more keys are not drawn</span>`}
    </p>`;
}

/** The chart of one field, which the user chooses. Nothing if the values have no numbers. */
export function ChartCard({ title, points, isFleet, rounds, first, onChoose, children }) {
  const [chosen, setChosen] = useState(first);
  const choose = (name) => {
    setChosen(name);
    onChoose?.(name);
  };
  const fields = [...new Set(points.slice(-FIELD_POINTS).flatMap((point) => Object.keys(point[2])))];
  if (!fields.length) return null;
  const field = fields.includes(chosen) ? chosen : fields[0];
  const choice = html`
    <select aria-label="Field" onChange=${({ target }) => choose(target.value)}>
      ${fields.map((name) => html`<option key=${name} value=${name} selected=${name === field}>${name}</option>`)}
    </select>`;
  return html`
    <${Card} title=${field === "value" ? title : `${title} of ${field}`} aside=${fields.length > 1 && choice}>
      <${Chart} points=${points} field=${field} isFleet=${isFleet} rounds=${rounds} />${children}
    <//>`;
}

// Charts of the time since the page was opened, up to HISTORY_S.

import { h } from "./dom.js";
import { HISTORY_S, pool } from "./store.js";

const WIDTH = 300;
const HEIGHT = 60;
const GAP_S = 15; // samples further apart are not connected: the feed was down
const BARS = 30;

/** Return the seconds that the charts span: whole minutes, growing with the history. */
export const chartSpan = () => Math.min(HISTORY_S, 60 * Math.max(1, Math.ceil((pool.now - pool.history[0].t) / 60)));

const frame = (title, ...content) => h("svg.chart", {
    viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": title,
}, h("path.grid", { d: `M0 1H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}M0 ${HEIGHT}H${WIDTH}` }), content);

/** Return the top of the scale for `value(sample)`: a whole number, at least 1. */
export const chartTop = value => Math.ceil(Math.max(1, ...pool.history.map(sample => value(sample) ?? 0)));

/** Describe an area chart of `value(sample)`, which is undefined where there was no reading. */
export function areaChart(title, value, top = chartTop(value)) {
    const seconds = chartSpan();
    const runs = [];
    let last = -Infinity;
    for (const sample of pool.history.filter(s => value(s) !== undefined)) {
        if (sample.t - last > GAP_S)
            runs.push([]);
        last = sample.t;
        const point = [WIDTH * (1 - (pool.now - sample.t) / seconds), HEIGHT - (HEIGHT - 1) * value(sample) / top];
        runs.at(-1).push(point.map(n => n.toFixed(1)));
    }
    return frame(title,
        h("path.area", { d: runs.map(run => `M${run[0][0]},${HEIGHT}L${run.join(" ")}V${HEIGHT}Z`).join("") }),
        h("path.line", { d: runs.map(run => `M${run.join(" ")}`).join("") }));
}

/** Describe a histogram of `times` over the last HISTORY_S. */
export function barChart(title, times) {
    const step = HISTORY_S / BARS;
    const counts = Array(BARS).fill(0);
    for (const t of times)
        counts[Math.max(0, Math.min(BARS - 1, BARS - 1 - Math.floor(pool.now / step) + Math.floor(t / step)))]++;
    const top = Math.max(4, ...counts);
    const width = WIDTH / BARS;
    const bars = counts.map((n, i) => `M${i * width + 1},${HEIGHT}v${-HEIGHT * n / top}h${width - 2}V${HEIGHT}Z`);
    return frame(title, h("path.bars", { d: bars.join("") }));
}

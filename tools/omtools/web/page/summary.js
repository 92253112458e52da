// The row of figures and charts for the whole pool.

import { areaChart, barChart, chartSpan, chartTop } from "./chart.js";
import { h } from "./dom.js";
import { count, milliseconds, percent, size } from "./format.js";
import { HISTORY_S, isMove, isUp, memoryUsed, pool, sum } from "./store.js";
import { label, nodeState } from "./widgets.js";

const tile = (title, figure, detail, ...content) => h("section.card.tile", { key: title },
    h("h2", null, title), h("p", null, h("strong", null, figure), " ", h("span.muted", null, detail)), content);

const axis = (seconds, scale) => h("p.axis", null, h("span", null, `last ${seconds / 60} min`), h("span", null, scale));

export function summary() {
    const up = pool.nodes.filter(isUp);
    const now = pool.history.at(-1);
    const moves = pool.events.filter(event => isMove(event) && event.t > pool.now - HISTORY_S);
    const pauses = moves.map(event => event.pause_ms).filter(Number.isFinite).sort((a, b) => a - b);
    const away = pool.sorted.filter(p => p.where !== p.home).length;
    return h("div.summary", null,
        tile("Nodes", up.length, `of ${pool.nodes.length} up`,
            h("p.labels", null, stateCounts()),
            h("p.muted.foot", null, `${count(pool.sorted.length, "process", "processes")}, ${away.toLocaleString("en")} away from home`)),
        tile("Load", now.load.toFixed(2), `balance ${percent(pool.efficiency)}`,
            areaChart("Load of the pool", s => s.load), axis(chartSpan(), `0 to ${chartTop(s => s.load)} per CPU`)),
        tile("Memory", size(sum(up, memoryUsed)), `of ${size(sum(up, n => n.mem_total))}`,
            areaChart("Memory in use", s => s.memory), axis(chartSpan(), `${percent(now.memory)} used`)),
        tile("Moves", moves.length, pauses.length > 0 && `median pause ${milliseconds(pauses[pauses.length >> 1])}`,
            barChart("Moves over time", moves.map(event => event.t)), axis(HISTORY_S)),
        pool.services.map(serviceTile));
}

function serviceTile({ name, address, error, fronts, shares }) {
    const portLine = ([port, nodes]) => h("p.muted", { key: port },
        `${port}: ${Object.entries(nodes).map(([node, share]) => `${node} ${percent(share)}`).join(", ") || "nobody listens"}`);
    return tile(`Service ${name}`, address, fronts.length > 0 ? `front ${fronts.join(", ")}` : "no front",
        Object.entries(shares).map(portLine), error && h("p.foot", null, `Down on this node: ${error}`));
}

function stateCounts() {
    const states = pool.nodes.map(nodeState);
    return ["open", "closed", "suspect", "dead", "left"].map(word => {
        const same = states.filter(state => state[1] === word);
        return same.length > 0 && label(same[0][0], `${same.length} ${word}`);
    });
}

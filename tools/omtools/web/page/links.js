// Lines over the map: from its home to the process that the user points at, and an arrow for each move that has just happened.

import { h, render } from "./dom.js";
import { colorOf, isMove, pool, ui } from "./store.js";

const ARROW_S = 4;
const LATEST_S = 15; // in a large pool events arrive late
const MAX_ARROWS = 12;

/** Draw the lines. Call this after rendering: it measures the cards. */
export function drawLinks() {
    const svg = document.getElementById("links");
    if (!svg)
        return;
    const map = svg.parentElement;
    const origin = map.getBoundingClientRect();
    const find = (attribute, value) => map.querySelector(`[${attribute}="${CSS.escape(value)}"]`);
    const point = (element, x, y) => {
        const box = element.getBoundingClientRect();
        return [box.left - origin.left + x * box.width, box.top - origin.top + y * box.height];
    };
    const anchor = name => {
        const node = find("data-name", name);
        return node?.offsetParent && point(node, 0.5, node.matches(".node-tile") ? 0.5 : 0);
    };

    const ties = tiedProcesses().map(p => {
        const [home, chip] = [anchor(p.home), find("data-process", p.key)];
        const end = home && (chip ? point(chip, point(chip, 0.5, 0)[0] > home[0] ? 0 : 1, 0.5) : anchor(p.where));
        return end && h("g.tie", { key: p.key, "--color": colorOf(p.home) }, curve(home, end), dot(home), dot(end));
    });
    const arrows = pool.events
        .filter(e => isMove(e) && e.received > pool.now - ARROW_S && e.t > pool.now - LATEST_S)
        .slice(0, MAX_ARROWS)
        .map(e => {
            const [from, to] = [anchor(e.from), anchor(e.to)];
            const properties = { key: e.serial, "--color": colorOf(e.home) };
            return from && to && h("g.move", properties, curve(from, to), dot(from), arrowhead(from, to));
        });
    render(svg, [ties, arrows]);
}

function tiedProcesses() {
    const node = pool.nodes.find(n => n.id === ui.panel?.key);
    const keys = [ui.hovered, ui.panel?.key];
    const involved = p => keys.includes(p.key) || p.home === node?.name;
    return ui.drag ? [] : pool.sorted.filter(p => p.home !== p.where && involved(p)).slice(0, 50);
}

const control = ([x1, y1], [x2, y2]) => [(x1 + x2) / 2 + (x1 === x2 ? 60 : 0), Math.min(y1, y2) - (y1 === y2 ? 36 : 0)];
const curve = (from, to) => h("path.curve", { d: `M${from}Q${control(from, to)} ${to}` });
const dot = ([cx, cy]) => h("circle", { cx, cy, r: 4 });

function arrowhead(from, to) {
    const [x, y] = control(from, to);
    const degrees = Math.atan2(to[1] - y, to[0] - x) * 180 / Math.PI;
    return h("path.head", { d: "M2,0L-11,-6V6Z", transform: `translate(${to}) rotate(${degrees})` });
}

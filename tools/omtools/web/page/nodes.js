// The map of the pool: a card for each node with the processes that run there, or a small tile in a large pool.

import { areaChart, chartTop } from "./chart.js";
import { h } from "./dom.js";
import { byName, count, percent, processName, size, span } from "./format.js";
import { isBusy } from "./orders.js";
import { openPanel } from "./selection.js";
import { colorOf, isUp, matches, memoryUsed, pool, ui } from "./store.js";
import { bar, icon, label, nodeName, nodeState, processTone } from "./widgets.js";

const MAX_CARDS = 24;
const CHIPS_PER_CARD = 8;

export function nodeMap(processes) {
    const running = new Map(pool.nodes.map(node => [node.name, []]));
    processes.forEach(p => running.get(p.where)?.push(p));
    const compact = pool.nodes.length > MAX_CARDS;
    const top = compact ? 0 : chartTop(sample => Math.max(...sample.loads.values())); // one scale, so that the cards can be compared
    const describe = node => compact ? tile(node, running.get(node.name)) : card(node, running.get(node.name), top);
    return h("div.map", null,
        h("div", { class: compact ? "node-tiles" : "node-cards" }, pool.nodes.map(describe)),
        compact && h("p.hint", null, "A tile shows the node's number of processes, its load (upper bar) and its memory (lower bar)."),
        h("svg.links", { id: "links", "aria-hidden": true }));
}

/** Describe a process as a button that can be dragged to a node. */
export function chip(p) {
    const saved = pool.checkpoints.some(job => job.runs && job.home === p.home && job.pid === p.pid);
    const tone = processTone(p);
    return h("button.chip", {
        key: p.key, type: "button", "data-process": p.key, "--color": colorOf(p.home),
        class: [(isBusy(p.key) || tone === "info") && "busy", ui.drag?.key === p.key && "lifted"].filter(Boolean).join(" "),
        title: `${processName(p)} of ${p.user}, home ${p.home}, ${p.state}`, "aria-expanded": ui.panel?.key === p.key,
        onclick: () => openPanel({ kind: "process", key: p.key }),
    },
    h("span.comm", null, p.comm), h("span.muted", null, p.pid), h("span.muted.user", null, p.user),
    tone && label(tone, p.state.split(" for ")[0]), p.locked && icon("lock", "locked"), saved && icon("saved", "has a checkpoint"),
    p.home !== p.where && h("span.home", null, icon("home", "home"), h("span", null, p.home)));
}

/** Describe the load and memory of a live node. */
export function gauges(node) {
    const memory = memoryUsed(node) / (node.mem_total || 1);
    return h("div.gauges", null,
        h("span.muted", null, "Load"), bar(node.load / 2, loadTone(node)), h("span", null, node.load.toFixed(2)),
        h("span.muted", null, "Memory"), bar(memory, memory > 0.9 ? "danger" : ""), h("span", null, percent(memory)));
}

/** Return why a node takes no guests, or "". */
export function whyClosed(node) {
    if (node.state === "left")
        return "It has left the pool.";
    if (node.state !== "alive")
        return `No answer for ${span(node.age_s)}.`;
    return node.why_not && `Takes no guests: ${node.why_not}.`;
}

const loadTone = node => node.load * node.speed > 1.5 ? "warning" : "";
const hardware = node => `${count(Number(node.cpus.toFixed(2)), "CPU")} · speed ${node.speed.toFixed(2)} · ${size(node.mem_total)}`;
const open = node => () => openPanel({ kind: "node", key: node.id });

function common(node, processes) {
    const dimmed = (ui.search || ui.onlyMine) && !processes.length && !(ui.search && matches(undefined, [node.name]));
    const classes = [nodeState(node)[1], ui.drag?.over === node.id && "drop", ui.panel?.key === node.id && "selected", dimmed && "dimmed"];
    return { key: node.id, "data-node": node.id, "data-name": node.name, "--color": node.color, class: classes.filter(Boolean).join(" ") };
}

function card(node, processes, top) {
    const hidden = processes.length - CHIPS_PER_CARD;
    const away = pool.sorted.filter(p => p.home === node.name && p.where !== node.name);
    const hosts = [...new Set(away.map(p => p.where))].sort(byName);
    const places = hosts.length > 3 ? count(hosts.length, "node") : hosts.join(", ");
    return h("section.card.node", common(node, processes),
        h("header", null,
            h("h3", null, h("button.link", { type: "button", title: "Details and orders", onclick: open(node) }, nodeName(node.name))),
            node.name === pool.self && h("span.muted", null, "this node"), label(...nodeState(node))),
        h("p.muted", null, hardware(node)),
        isUp(node) && [areaChart(`Load of ${node.name}`, sample => sample.loads.get(node.id), top), gauges(node)],
        whyClosed(node) && h("p.why-closed", null, whyClosed(node)),
        h("div.chips", null,
            processes.slice(0, CHIPS_PER_CARD).map(chip),
            hidden > 0 && h("button.link", { type: "button", onclick: open(node) }, `${hidden} more`),
            !processes.length && isUp(node) && h("p.vacant", null, ui.search || ui.onlyMine ? "No matching process" : "No jobs or guests")),
        away.length > 0 && h("p.muted.foot", null, `Home of ${count(away.length, "guest")} on ${places}`));
}

function tile(node, processes) {
    const word = nodeState(node)[1];
    const title = `${node.name}: ${whyClosed(node) || `load ${node.load.toFixed(2)}`}\n${hardware(node)}`;
    return h("button.card.node-tile", { ...common(node, processes), type: "button", title, onclick: open(node) },
        h("span.title", null, node.name), h("span.muted", null, word === "open" ? processes.length : word),
        isUp(node) && [bar(node.load / 2, loadTone(node)), bar(memoryUsed(node) / (node.mem_total || 1), "memory")]);
}

// The panel of one node: its facts, block and expel, and all its processes.

import { areaChart } from "./chart.js";
import { h } from "./dom.js";
import { size } from "./format.js";
import { chip, gauges, whyClosed } from "./nodes.js";
import { block, expel, isBusy, unblock } from "./orders.js";
import { isUp, pool } from "./store.js";
import { button, facts, label, nodeState, notice } from "./widgets.js";

const MAX_CHIPS = 200;

/** Return the title and content. */
export function nodePanel(panel, processes) {
    const node = pool.nodes.find(n => n.id === panel.key);
    if (!node)
        return ["Node", notice("info", "The pool no longer lists this node.")];
    return [node.name, [
        whyClosed(node) && notice(nodeState(node)[0], whyClosed(node)),
        isUp(node) && h("div.load", { "--color": node.color }, areaChart("Load", sample => sample.loads.get(node.id)), gauges(node)),
        facts([
            ["State", label(...nodeState(node))],
            ["Address", node.addr],
            ["CPUs", `${Number(node.cpus.toFixed(2))} at speed ${node.speed.toFixed(2)}`],
            ["Memory", isUp(node) && `${size(node.mem_free)} of ${size(node.mem_total)} available`],
            ["Kernel", node.kernel],
            ["Version", node.version],
        ]),
        isUp(node) && controls(node),
        chips("Runs here", processes.filter(p => p.where === node.name), p => chip(p)),
        chips("Away from this home", processes.filter(p => p.home === node.name && p.where !== node.name),
            p => h("div.away", { key: p.key }, chip(p), h("span.muted", null, `on ${p.where}`))),
    ]];
}

function controls(node) {
    const disabled = isBusy(node.id);
    return [
        h("h3", null, "Guests"),
        h("div.row", null,
            button("Block", () => block(node), { disabled }),
            button("Unblock", () => unblock(node), { disabled: !node.why_not }),
            button("Expel guests", () => expel(node), { class: "danger", disabled })),
        h("p.hint", null, "A blocked node keeps its guests and takes no new ones. Expelling blocks it and moves them away.",
            pool.uid !== 0 && " Both need administrative access."),
    ];
}

function chips(title, processes, describe) {
    return processes.length > 0 && h("section", { key: title },
        h("h3", null, `${title} (${processes.length})`),
        h("div.chips", null, processes.slice(0, MAX_CHIPS).map(describe)),
        processes.length > MAX_CHIPS && h("p.hint", null, "Use the search to find the others."));
}

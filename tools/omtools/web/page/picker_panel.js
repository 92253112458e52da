// The panel that lists the user's ordinary processes on this node. The pool does not know them until they first move.

import { ask } from "./backend.js";
import { h } from "./dom.js";
import { size } from "./format.js";
import { openPanel } from "./selection.js";
import { changed, pool } from "./store.js";
import { errorText, icon, notice } from "./widgets.js";

export async function openPicker() {
    const panel = { kind: "picker", content: icon("running", "loading") };
    openPanel(panel);
    panel.content = await ask(["mine"]).then(answer => choices(answer.processes), error => notice("danger", errorText(error)));
    changed();
}

/** Return the title and content. */
export const pickerPanel = panel => [`Your processes on ${pool.self}`, panel.content];

function choices(processes) {
    const unlisted = processes.filter(p => !pool.sorted.some(listed => listed.local_pid === p.pid));
    return [
        h("p.hint", null, unlisted.length ? "A process moves together with its children." : "You have no other processes on this node."),
        h("div.chips", null, unlisted.map(p => h("button.chip.choice", { type: "button", title: p.command, onclick: () => choose(p) },
            h("span.comm", null, p.command), h("span.muted", null, p.pid), h("span.muted.home", null, size(p.rss))))),
    ];
}

function choose(p) {
    const key = `${pool.self}/${p.pid}`;
    const unlisted = { ...p, key, local_pid: p.pid, home: pool.self, where: pool.self, state: "running", cantmove: [], ports: [] };
    openPanel({ kind: "process", key, unlisted });
}

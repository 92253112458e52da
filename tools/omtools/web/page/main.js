// The entry point. The feed and the user change the store; each change renders the page again from it.

import { activity } from "./activity.js";
import { h, render } from "./dom.js";
import { cancelDrag, dragLabel, enableDragging } from "./drag.js";
import { startFeed } from "./feed.js";
import { drawLinks } from "./links.js";
import { nodePanel } from "./node_panel.js";
import { nodeMap } from "./nodes.js";
import { openPicker, pickerPanel } from "./picker_panel.js";
import { processPanel } from "./process_panel.js";
import { closePanel, focusPanel } from "./selection.js";
import { summary } from "./summary.js";
import { changed, onChange, pool, setUi, ui, visibleProcesses } from "./store.js";
import { tabs } from "./tables.js";
import { followTheme } from "./theme.js";
import { button, closeButton, errorText, icon, label, notice } from "./widgets.js";

const PANELS = { process: processPanel, node: nodePanel, picker: pickerPanel };
const BALANCING = { none: "nothing moves by itself", mosrun: "jobs of mosrun move by themselves", all: "all processes move by themselves" };

function header() {
    return h("header.top", null,
        h("h1", null, "openMosix pool"),
        pool.ready ? label("success", "live") : pool.error && label("danger", "disconnected"),
        pool.ready && h("p.muted", null, [`Seen from ${pool.self}`, BALANCING[pool.auto]].filter(Boolean).join(" · ")));
}

function toolbar() {
    return h("div.row.toolbar", null,
        h("input", {
            type: "search", placeholder: "Search processes, users, nodes", "aria-label": "Search", value: ui.search,
            oninput: event => setUi({ search: event.target.value.trim() }),
        }),
        h("label", null,
            h("input", { type: "checkbox", checked: ui.onlyMine, onchange: e => setUi({ onlyMine: e.target.checked }) }), "Only mine"),
        h("p.muted", null, "Drag a process to a node, or select it."),
        button("Other process…", openPicker));
}

function incomplete() {
    const others = pool.missing.length - 3;
    return pool.missing.length > 0 && notice("warning", `Processes may be missing: ${pool.missing.slice(0, 3).join("; ")}`,
        others > 0 && `; and ${others} more nodes`, ".");
}

function unavailable() {
    if (!pool.error)
        return h("div.card.blank", null, icon("running"), h("h2", null, "Connecting"));
    return h("div.card.blank.lost", { role: "alert" }, icon("warning"), h("h2", null, "No current view of the pool"), errorText(pool.error),
        h("p.muted", null, "Guests keep running. This page reconnects by itself."));
}

function panel(processes) {
    const [title, content] = PANELS[ui.panel.kind](ui.panel, processes);
    return h("aside.panel", { key: ui.panel.key, id: "panel", tabindex: -1, role: "dialog", "aria-label": title },
        h("header", null, h("h2", null, title), closeButton("Close", closePanel)), content);
}

function draw() {
    const processes = visibleProcesses();
    const hasPanel = pool.ready && ui.panel !== null;
    document.body.classList.toggle("dragging", ui.drag !== null);
    render(document.getElementById("app"), [
        h("main", { class: hasPanel && "beside-panel" }, header(),
            pool.ready ? [summary(), toolbar(), nodeMap(processes), incomplete(), tabs(processes)] : unavailable()),
        hasPanel && panel(processes),
        activity(),
        dragLabel(),
    ]);
    drawLinks();
    focusPanel();
}

let scheduled = false;
onChange(() => {
    if (scheduled || cockpit.hidden)
        return;
    scheduled = true;
    requestAnimationFrame(() => {
        scheduled = false;
        draw();
    });
});
cockpit.addEventListener("visibilitychange", changed);
window.addEventListener("resize", changed);
document.addEventListener("keydown", event => {
    if (event.key === "Escape" && ui.drag)
        cancelDrag();
    else if (event.key === "Escape" && ui.panel)
        closePanel();
});

followTheme();
enableDragging();
changed();
cockpit.user().then(user => {
    ui.user = user;
    startFeed();
});

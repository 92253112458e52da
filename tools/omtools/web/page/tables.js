// The tabs below the map: processes, events and checkpoints.

import { h } from "./dom.js";
import { byName, clock, count, cpuTime, figures, processName, size, span } from "./format.js";
import { openPanel } from "./selection.js";
import { matches, pool, setUi, ui } from "./store.js";
import { button, icon, label, nodeName, processTone } from "./widgets.js";

const MORE_ROWS = 100;
const EVENT_TONES = {
    danger: ["lost", "dead", "failed", "unknown"],
    warning: ["rolled-back", "cannot-move", "refused", "frozen", "suspect", "waits"],
    success: ["arrived", "saved", "alive"],
};

// A column has a title and a cell; `order` makes it sortable, and the class "wide" hides it on a phone.
const PROCESS_COLUMNS = [
    { title: "Process", order: p => p.comm, cell: processLink },
    { title: "PID", class: "number", order: p => p.pid, cell: p => p.pid },
    { title: "User", class: "wide", order: p => p.user, cell: p => p.user },
    { title: "Home", order: p => p.home, cell: p => nodeName(p.home) },
    { title: "Runs on", order: p => p.where, cell: p => nodeName(p.where) },
    { title: "State", class: "wide", order: p => p.state, cell: p => processTone(p) ? label(processTone(p), p.state) : p.state },
    { title: "Moves", class: "number wide", order: p => p.nmigs, cell: p => p.nmigs },
    { title: "CPU time", class: "number wide", order: p => p.cpu_s, cell: p => cpuTime(p.cpu_s) },
    { title: "Memory", class: "number wide", order: p => p.rss, cell: p => size(p.rss) },
];
const EVENT_COLUMNS = [
    { title: "Time", cell: e => clock(e.t) },
    { title: "Reported by", class: "wide", cell: e => nodeName(e.node) },
    { title: "Event", cell: e => label(Object.keys(EVENT_TONES).find(tone => EVENT_TONES[tone].includes(e.outcome)), eventTitle(e)) },
    { title: "Details", class: "prose", cell: e => [eventSubject(e), " ", h("span.muted", null, eventDetails(e))] },
];
const CHECKPOINT_COLUMNS = [
    { title: "Job", class: "prose", cell: job => [processName(job), " ", h("code", null, job.command)] },
    { title: "User", class: "wide", cell: job => job.user },
    { title: "Stored on", cell: job => nodeName(job.node) },
    { title: "Guard", class: "wide", cell: job => job.guard ? nodeName(job.guard) : h("span.muted", null, "none") },
    { title: "Latest", cell: job => `${span(pool.now - job.taken)} ago` },
    { title: "Kept", class: "number wide", cell: job => `${job.count}, ${size(job.bytes)}` },
    { title: "State", class: "prose", cell: jobState },
];

export function tabs(processes) {
    const events = pool.events.filter(e => matches(undefined, [e.node, eventTitle(e), eventSubject(e), e.reason, e.error]));
    const jobs = pool.checkpoints.filter(job => matches(job.uid, [job.comm, job.pid, job.user, job.node, job.guard, job.command]));
    const all = {
        processes: ["Processes", processes, PROCESS_COLUMNS, p => p.key,
            "No processes. Jobs started with mosrun, and moved processes, appear here."],
        events: ["Events", events, EVENT_COLUMNS, e => e.serial, "No events in the last hour."],
        checkpoints: ["Checkpoints", jobs, CHECKPOINT_COLUMNS, job => `${job.node} ${job.checkpoint}`,
            pool.uid ? "You have no checkpoints. Those of other users need administrative access." : "No checkpoints."],
    };
    return h("section.card.tabs", null,
        h("nav", { "aria-label": "Lists" }, Object.entries(all).map(([tab, [title, rows]]) => h("button.tab", {
            key: tab, type: "button", "data-tab": tab, "aria-current": ui.tab === tab, onclick: () => setUi({ tab, rowLimit: 50 }),
        }, title, " ", h("span.label", null, rows.length.toLocaleString("en"))))),
        table(...all[ui.tab]));
}

function table(title, rows, columns, keyOf, emptyText) {
    if (!rows.length)
        return h("p.empty", null, ui.search ? "Nothing matches the search." : emptyText);
    const hidden = rows.length - ui.rowLimit;
    return h("div.scroller", { key: title },
        h("table", { "aria-label": title },
            h("thead", null, h("tr", null, columns.map(heading))),
            h("tbody", null, sorted(rows, columns).slice(0, ui.rowLimit).map(row => h("tr", { key: keyOf(row) },
                columns.map(column => h("td", { class: column.class }, column.cell(row))))))),
        hidden > 0 && h("p.empty", null, `${count(hidden, "more row")} `,
            button("Show more", () => setUi({ rowLimit: ui.rowLimit + MORE_ROWS }))));
}

function sorted(rows, columns) {
    const order = columns.find(column => column.title === ui.sort.column)?.order;
    const compare = (a, b) => typeof a === "number" ? a - b : byName(a, b);
    return order ? [...rows].sort((a, b) => compare(order(a), order(b)) * (ui.sort.descending ? -1 : 1)) : rows;
}

function heading({ title, order, class: classes }) {
    const active = order && ui.sort.column === title;
    const onclick = () => setUi({ sort: { column: title, descending: active && !ui.sort.descending } });
    return h("th", { class: classes, scope: "col", "aria-sort": active ? (ui.sort.descending ? "descending" : "ascending") : null },
        order ? h("button.plain", { type: "button", onclick }, title) : title);
}

function processLink(p) {
    const onclick = () => openPanel({ kind: "process", key: p.key });
    return [h("button.link", { type: "button", "data-process": p.key, onclick }, p.comm), " ", p.locked && icon("lock", "locked")];
}

const eventTitle = e => [e.kind, e.outcome !== e.kind && e.outcome].filter(Boolean).join(" ");

function eventSubject(e) {
    const process = e.pid && (e.comm ? processName(e) : `process ${e.pid}`);
    return [process, e.from && e.to ? `${e.from} → ${e.to}` : e.to ?? e.from ?? e.home].filter(Boolean).join(", ");
}

const eventDetails = e => [figures(e), e.reason, e.error, ...e.reasons ?? []].filter(Boolean).join(" · ");

function jobState(job) {
    if (job.guarded)
        return `replica, guarded for ${job.home}`;
    if (job.elsewhere)
        return label("warning", `taken over by ${job.guard}`);
    if (job.runs)
        return "running";
    if (job.waits)
        return [label("warning", "waiting"), " ", job.waits];
    return [label("warning", "not running"), ` resume it on ${job.node}: `, h("code", null, `mosctl recover ${job.checkpoint}`)];
}

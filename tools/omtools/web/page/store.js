// Everything that the page knows: the pool as the feed reports it (omtools/web/updates.py), and what the user has selected.

import { byName } from "./format.js";

export const HISTORY_S = 600;
const MAX_EVENTS = 1000;
const COLORS = 8;

export const pool = {
    error: null, // why there is no current picture
    ready: false,
    now: 0, // the node's clock, in seconds
    self: "",
    uid: -1, // of the feed: 0 with administrative access
    nodes: [],
    nodeByName: new Map(),
    processes: new Map(), // by key, "HOME/PID"
    sorted: [],
    missing: [],
    checkpoints: [],
    services: [], // the rows of `mosctl service --json`
    events: [], // newest first
    history: [], // samples of { t, load, memory, loads: Map by node id }
};

export const ui = {
    user: { id: -1, name: "" },
    search: "",
    onlyMine: false,
    tab: "processes",
    sort: { column: "Process", descending: false },
    rowLimit: 50,
    panel: null, // { kind: "process" | "node" | "picker", … }
    hovered: null, // the key of a process
    drag: null, // { key, x, y, over }
    orders: [],
};

let listener = () => {};
let eventSerial = 0;

export const onChange = callback => { listener = callback; };
export const changed = () => listener();

export function setUi(values) {
    Object.assign(ui, values);
    changed();
}

export const isUp = node => node.state === "alive" || node.state === "suspect";
export const isMove = event => event.kind === "move" && event.outcome === "arrived" && event.from !== event.to;
export const memoryUsed = node => node.mem_total - node.mem_free;
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
export const colorOf = name => pool.nodeByName.get(name)?.color ?? "var(--muted)";

/** Return whether a row passes the toolbar's filters; `words` are the texts that the search looks at. */
export function matches(uid, words) {
    if (ui.onlyMine && uid !== undefined && uid !== ui.user.id)
        return false;
    const text = ui.search ? words.join(" ").toLowerCase() : "";
    return ui.search.toLowerCase().split(/\s+/).every(word => text.includes(word));
}

export const visibleProcesses = () => pool.sorted.filter(p => matches(p.uid, [p.comm, p.pid, p.user, p.home, p.where, p.state]));

export function applyUpdate({ changed: rows, removed, events, nodes, ...rest }) {
    Object.assign(pool, rest, { ready: true, error: null });
    pool.nodes = nodes.sort((a, b) => byName(a.name, b.name));
    pool.nodes.forEach((node, i) => { node.color = `var(--node-${i % COLORS})`; });
    pool.nodeByName = new Map(nodes.map(node => [node.name, node]));
    removed.forEach(key => pool.processes.delete(key));
    rows.forEach(row => pool.processes.set(row.key, row));
    pool.sorted = [...pool.processes.values()].sort((a, b) => byName(a.home, b.home) || a.pid - b.pid);
    events.forEach(event => Object.assign(event, { serial: ++eventSerial, received: pool.now }));
    pool.events = [...events, ...pool.events].sort((a, b) => b.t - a.t).slice(0, MAX_EVENTS);
    recordSample();
    changed();
}

/** Forget the picture, so that nothing outdated is shown or ordered. The next feed starts from nothing. */
export function reset(error) {
    Object.assign(pool, { error, ready: false, nodes: [], nodeByName: new Map(), processes: new Map(), sorted: [], events: [] });
    changed();
}

function recordSample() {
    const up = pool.nodes.filter(isUp);
    pool.history = pool.history.filter(sample => sample.t > pool.now - HISTORY_S && sample.t < pool.now);
    pool.history.push({
        t: pool.now,
        load: sum(up, n => n.load * n.cpus * n.speed) / (sum(up, n => n.cpus * n.speed) || 1),
        memory: sum(up, memoryUsed) / (sum(up, n => n.mem_total) || 1),
        loads: new Map(up.map(n => [n.id, n.load])),
    });
}

// What the user can order. Each order is an entry of `ui.orders` with its progress and outcome; activity.js shows them.

import { request } from "./backend.js";
import { count, figures, processName } from "./format.js";
import { changed, pool, setUi, ui } from "./store.js";

const SUCCESS_SHOWN_MS = 12000;
const NEEDS_ADMIN = "this needs administrative access: turn it on in Cockpit's top bar";
let serial = 0;

export const dismiss = order => setUi({ orders: ui.orders.filter(other => other !== order) });
export const isBusy = subject => ui.orders.some(order => order.subject === subject && order.state === "running");

/** Run `work`, which returns the text of its success. Failures and orders with `lines` stay until they are dismissed. */
async function track(subject, title, work) {
    const order = { id: ++serial, subject, title, state: "running", text: "", lines: [], progress: null, error: null };
    setUi({ orders: [...ui.orders.filter(other => other.subject !== subject || other.state === "running"), order] });
    try {
        Object.assign(order, { title: await work(order), state: "done" });
        if (!order.lines.length)
            requestAnimationFrame(() => setTimeout(() => dismiss(order), SUCCESS_SHOWN_MS)); // a hidden tab draws no frames
    } catch (error) {
        Object.assign(order, { state: "failed", text: "", error: withRemedy(error) });
    }
    changed();
}

export const withRemedy = error => error.code === "not-permitted" && !error.hint && pool.uid ? { ...error, hint: NEEDS_ADMIN } : error;

/** Return why this node cannot pass on `action` for process `p`, or "". `command` is what to type on the node that can. */
export function onlyElsewhere(p, action, command = "") {
    if (action === "checkpoint" && p.home !== pool.self)
        return `Checkpoints are ordered at home: open this page on ${p.home}, or run there: migrate --checkpoint ${p.pid}`;
    if (action === "balance" && p.where !== pool.self)
        return `The node where it runs picks the best node and explains its choice: open this page on ${p.where}.`;
    if (!p.local_pid) {
        const nodes = p.home === p.where ? p.home : `${p.home} or ${p.where}`;
        return `Only its home or host can give orders: open this page on ${nodes}, or run on ${p.home}: ${command}`;
    }
    return "";
}

/** Send a request about a process: as root only if it belongs to somebody else. */
export const askAbout = (p, op, args, onItem) => request(op, { pid: p.local_pid, ...args }, { admin: p.uid !== ui.user.id, onItem });

/** Move a process to a node, to "home" or, with "balance", to the best node. */
export function move(p, to) {
    const name = to.name ?? { home: "its home", balance: "the best node" }[to];
    track(p.key, `Move ${processName(p)} to ${name}`, async order => {
        const refusal = onlyElsewhere(p, "move", `migrate ${p.pid} ${to.name ?? to}`);
        if (refusal)
            throw { message: `${pool.self} cannot move this process`, reasons: [], hint: refusal };
        const { result } = await askAbout(p, "migrate", { to: to.id ?? to }, step => {
            order.text = step.text;
            changed();
        });
        order.text = figures(result);
        return `${processName(p)} ${result.from === result.to ? "runs on" : `moved from ${result.from} to`} ${result.to}`;
    });
}

export function setLocked(p, locked) {
    track(p.key, `${locked ? "Lock" : "Unlock"} ${processName(p)}`, async () => {
        await askAbout(p, locked ? "lock" : "unlock");
        return `${processName(p)} is ${locked ? "locked: the balancer leaves it where it is" : "unlocked"}`;
    });
}

export function checkpoint(p) {
    track(p.key, `Checkpoint ${processName(p)}`, async order => {
        const { result } = await askAbout(p, "save");
        order.text = `${result.checkpoint}: ${figures(result)}`;
        return `${processName(p)} has a new checkpoint`;
    });
}

export function block(node) {
    track(node.id, `Block ${node.name}`, async () => {
        await request("block", { node: node.id }, { admin: true });
        return `${node.name} takes no new guests`;
    });
}

export function unblock(node) {
    track(node.id, `Unblock ${node.name}`, async () => {
        const answer = await request("noblock", { node: node.id }, { admin: true });
        return answer.accepting ? `${node.name} takes guests again` : `${node.name} is unblocked, but ${answer.why_not}`;
    });
}

export function expel(node) {
    track(node.id, `Expel the guests of ${node.name}`, async order => {
        let total;
        const onItem = item => {
            if (item.outcome)
                order.lines.push(`${processName(item)} of ${item.home} ${destiny(item)}`);
            total ??= item.left; // later counts may still include the guest that has just left
            order.progress = order.lines.length / (total || 1);
            order.text = `${count(Math.max(0, total - order.lines.length), "guest")} to go`;
            changed();
        };
        const { moved } = await request("expel", { node: node.id }, { admin: true, onItem });
        order.text = `${node.name} stays blocked.`;
        return `${count(moved, "guest")} left ${node.name}`;
    });
}

function destiny({ outcome, to, home, reasons }) {
    if (outcome === "arrived")
        return `went to ${to}`;
    return outcome === "stored" ? `is stored on the disk of ${home}` : `is ${outcome}: ${(reasons ?? []).join("; ")}`;
}

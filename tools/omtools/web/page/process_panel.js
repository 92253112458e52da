// The panel of one process: its facts, the orders for it, the dry run and the balancer's explanation.

import { h } from "./dom.js";
import { count, cpuTime, processName, size, span } from "./format.js";
import { askAbout, checkpoint, isBusy, move, onlyElsewhere, setLocked, withRemedy } from "./orders.js";
import { changed, isUp, pool } from "./store.js";
import { button, errorText, facts, icon, label, list, nodeName, notice, processTone } from "./widgets.js";

const MAX_PRICES = 12;
const GONE = "The pool no longer lists this process: it has exited, or its nodes do not answer.";

/** Return the title and content. `panel.unlisted` stands in for a process that the pool does not list before its first move. */
export function processPanel(panel) {
    if (pool.processes.get(panel.key)?.state === "running") // not during a first move, which may fail
        panel.unlisted = null;
    const p = pool.processes.get(panel.key) ?? panel.unlisted;
    if (!p)
        return [panel.title ?? "Process", notice("info", GONE)];
    panel.title = processName(p);
    const job = pool.checkpoints.find(c => c.node === p.home && c.pid === p.pid && c.runs);
    return [panel.title, [
        facts([
            ["State", [processTone(p) ? label(processTone(p), p.state) : p.state, p.locked && ", locked"]],
            ["User", p.user],
            ["Home", nodeName(p.home)],
            ["Runs on", [nodeName(p.where), p.nmigs > 0 && h("span.muted", null, ` after ${count(p.nmigs, "move")}`)]],
            ["CPU time", cpuTime(p.cpu_s)],
            ["Memory", size(p.rss) + (p.arriving ? `, ${size(p.arriving)} still arriving` : "")],
            ["Ports", p.ports.join(", ")],
            ["Checkpoint", job && `${span(pool.now - job.taken)} ago`],
            ["Guard", job?.guard && nodeName(job.guard)],
        ]),
        p.note && notice("warning", h("p", null, p.note)),
        p.cantmove.length > 0 && notice("warning", h("p", null, "It cannot move:"), list(p.cantmove)),
        p.local_pid ? controls(panel, p) : notice("info", onlyElsewhere(p, "move", `migrate ${p.pid} NODE`)),
        panel.answer && h("section.answer", { "aria-live": "polite" }, h("h3", null, panel.answer.title), panel.answer.content),
    ]];
}

function controls(panel, p) {
    const targets = pool.nodes.filter(n => isUp(n) && (n.name !== p.where || p.state === "stored"));
    // The choice is kept, so that it does not change under the user's pointer when loads do.
    panel.to ??= [...targets].sort((a, b) => Boolean(a.why_not) - Boolean(b.why_not) || a.load - b.load)[0]?.id;
    const chosen = () => targets.find(n => n.id === panel.to); // a click may come before the choice is rendered
    const to = chosen();
    const busy = isBusy(p.key);
    const [notBalanced, notSaved] = [onlyElsewhere(p, "balance"), onlyElsewhere(p, "checkpoint")];
    const onchange = event => {
        panel.to = event.target.value;
        changed();
    };
    const options = targets.map(n => h("option", { key: n.id, value: n.id, selected: n === to }, n.name + (n.why_not && " (closed)")));
    return [
        h("h3", null, "Move"),
        h("div.row", null,
            h("select", { key: Boolean(to), "aria-label": "Destination", onchange },
                !to && h("option", { value: "", selected: true }, "Choose a node"), options),
            button("Move", () => move(p, chosen()), { class: "primary", disabled: busy || !to }),
            button("Dry run", () => dryRun(panel, p, chosen()), { disabled: !to })),
        h("div.row", null,
            button("Send home", () => move(p, "home"), { disabled: busy || (p.where === p.home && p.state !== "stored") }),
            button("Best node", () => move(p, "balance"), { disabled: busy || Boolean(notBalanced) }),
            button("Why here?", () => explain(panel, p), { disabled: Boolean(notBalanced) })),
        notBalanced && h("p.hint", null, notBalanced),
        h("h3", null, "Protect"),
        h("div.row", null,
            button(p.locked ? "Unlock" : "Lock", () => setLocked(p, !p.locked), { key: "lock", disabled: busy }),
            button("Checkpoint", () => checkpoint(p), { disabled: busy || Boolean(notSaved) })),
        notSaved && h("p.hint", null, notSaved),
    ];
}

async function showAnswer(panel, title, content) {
    const answer = panel.answer = { title, content: icon("running", "waiting for the answer") };
    changed();
    answer.content = await content.catch(error => notice("danger", errorText(withRemedy(error))));
    changed();
}

function dryRun(panel, p, to) {
    showAnswer(panel, `Dry run: to ${to.name}`, askAbout(p, "migrate", { to: to.id, dry_run: true }).then(({ result }) => [
        result.reasons.length
            ? notice("danger", h("p", null, `It cannot move to ${to.name}:`), list(result.reasons))
            : notice("success", "Nothing prevents this move."),
        list(result.plan),
    ]));
}

function explain(panel, p) {
    showAnswer(panel, "Why here?", askAbout(p, "why").then(why => {
        const verdicts = new Map(why.nodes.map(verdict => [verdict.node, verdict]));
        const prices = why.prices.sort((a, b) => b.here - a.here || a.price - b.price);
        return [
            h("p", null, why.text),
            list(why.reasons),
            prices.length > 0 && h("table", null,
                h("thead", null, h("tr", null, h("th", null, "Node"), h("th.number", null, "Price"), h("th", null, "Verdict"))),
                h("tbody", null, prices.slice(0, MAX_PRICES).map(row => h("tr", null,
                    h("td", null, nodeName(row.node)),
                    h("td.number", null, row.price?.toFixed(3) ?? "∞"),
                    h("td.prose", null, row.here ? "runs here" : verdicts.get(row.node)?.why))))),
            prices.length > MAX_PRICES && h("p.hint", null, `${count(prices.length - MAX_PRICES, "more expensive node")} not shown.`),
        ];
    }));
}

// Small parts that several views share.

import { h } from "./dom.js";
import { colorOf, isUp } from "./store.js";

const ICONS = {
    home: "M2 8l6-5.5L14 8M4 7v6.5h8V7",
    lock: "M4 7.5h8v6H4zM5.5 7.5V5a2.5 2.5 0 0 1 5 0v2.5",
    close: "M3.5 3.5l9 9M12.5 3.5l-9 9",
    done: "M3 8.5l3.5 3.5L13 4.5",
    warning: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.1",
    running: "M8 2a6 6 0 1 1-6 6",
    saved: "M3 3h8l2 2v8H3zM5.5 3v3h4V3M5.5 13V9.5h5V13",
};

export function icon(name, title) {
    const role = title ? { role: "img", "aria-label": title } : { "aria-hidden": true };
    return h("svg.icon", { key: name, class: `icon-${name}`, viewBox: "0 0 16 16", ...role }, h("path", { d: ICONS[name] }));
}

export const button = (text, onclick, properties) => h("button.button", { key: text, type: "button", onclick, ...properties }, text);
export const closeButton = (title, onclick) => h("button.plain", { type: "button", "aria-label": title, onclick }, icon("close"));
export const label = (tone, text) => h("span.label", { class: tone }, text);
export const nodeName = name => h("span.node-name", { "--color": colorOf(name) }, name);
export const list = items => items?.length > 0 && h("ul", null, items.map(item => h("li", null, item)));
export const notice = (tone, ...content) => h("div.notice", { class: tone }, content);
export const errorText = error => [h("p", null, error.message), list(error.reasons), error.hint && h("p.hint", null, error.hint)];

/** Describe a definition list from [term, value] pairs, leaving out those without a value. */
export const facts = pairs => h("dl.facts", null, pairs.filter(([, value]) => value).map(([term, value]) => [
    h("dt", { key: term }, term), h("dd", { key: term }, value),
]));

export function bar(ratio, tone = "") {
    return h("span.bar", { class: tone, "--ratio": Math.max(0, Math.min(1, ratio)).toFixed(3), "aria-hidden": true });
}

/** Return the tone and the word for a node's state. */
export function nodeState(node) {
    if (!isUp(node))
        return node.state === "dead" ? ["danger", "dead"] : ["", "left"];
    if (node.state === "suspect")
        return ["warning", "suspect"];
    return node.why_not ? ["warning", "closed"] : ["success", "open"];
}

export function processTone(p) {
    if (p.state === "unreachable" || p.state === "in-doubt")
        return "danger";
    if (p.state === "moving" || p.state === "settling")
        return "info";
    return p.state === "running" ? "" : "warning";
}

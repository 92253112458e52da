// The messages in the corner that show the progress and outcome of orders.

import { h } from "./dom.js";
import { dismiss } from "./orders.js";
import { ui } from "./store.js";
import { bar, closeButton, errorText, icon, list } from "./widgets.js";

export function activity() {
    return h("div.activity", { id: "activity", role: "log" }, ui.orders.map(message));
}

function message(order) {
    return h("div.card.order", { key: order.id, class: order.state },
        icon(order.state === "failed" ? "warning" : order.state, order.state),
        h("div", null,
            h("strong", null, order.title),
            order.text && h("p", null, order.text),
            order.state === "running" && order.progress !== null && bar(order.progress),
            list(order.lines),
            order.error && errorText(order.error)),
        order.state !== "running" && closeButton("Dismiss", () => dismiss(order)));
}

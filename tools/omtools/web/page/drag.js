// Dragging a process to a node with a mouse or pen. A finger scrolls the page instead, and uses the panel.

import { h } from "./dom.js";
import { processName } from "./format.js";
import { move } from "./orders.js";
import { pool, setUi, ui } from "./store.js";

const THRESHOLD_PX = 6;
const EDGE_PX = 48;
const SCROLL_PX = 12;

let pressed = null; // { key, x, y } from the press until the release
let dragged = false;

const processAt = event => event.target.closest?.("[data-process]")?.dataset.process ?? null;
const nodeAt = (x, y) => document.elementFromPoint(x, y)?.closest("[data-node]")?.dataset.node;

export function enableDragging() {
    document.addEventListener("pointerdown", event => {
        const key = processAt(event);
        dragged = false;
        pressed = key && event.button === 0 && event.pointerType !== "touch" ? { key, x: event.clientX, y: event.clientY } : null;
    });
    document.addEventListener("pointermove", event => {
        const { clientX: x, clientY: y } = event;
        if (pressed && (dragged || Math.hypot(x - pressed.x, y - pressed.y) > THRESHOLD_PX)) {
            if (!dragged)
                requestAnimationFrame(scrollAtEdges);
            dragged = true;
            setUi({ drag: { key: pressed.key, x, y, over: nodeAt(x, y) } });
        } else if (processAt(event) !== ui.hovered) {
            setUi({ hovered: processAt(event) });
        }
    });
    document.addEventListener("pointerup", event => {
        const p = pool.processes.get(ui.drag?.key);
        const target = nodeAt(event.clientX, event.clientY);
        const node = pool.nodes.find(n => n.id === target);
        cancelDrag();
        if (p && node && node.name !== p.where)
            move(p, node);
    });
    document.addEventListener("pointercancel", cancelDrag);
    document.addEventListener("click", event => {
        if (dragged && event.detail) // the click that ends a drag; that of a key has no detail
            event.stopPropagation();
    }, true);
}

export function cancelDrag() {
    pressed = null;
    if (ui.drag)
        setUi({ drag: null });
}

function scrollAtEdges() {
    if (!ui.drag)
        return;
    window.scrollBy(0, SCROLL_PX * ((ui.drag.y > window.innerHeight - EDGE_PX) - (ui.drag.y < EDGE_PX)));
    requestAnimationFrame(scrollAtEdges);
}

/** Describe the label that follows the pointer. */
export function dragLabel() {
    const p = pool.processes.get(ui.drag?.key);
    const node = pool.nodes.find(n => n.id === ui.drag?.over && n.name !== p?.where);
    return p && h("div.drag-label", { "--x": `${ui.drag.x}px`, "--y": `${ui.drag.y}px` }, processName(p), node && ` → ${node.name}`);
}

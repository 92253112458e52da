// Opens and closes the side panel, and moves the keyboard focus with it.

import { setUi, ui } from "./store.js";

let opener = null;
let wantsFocus = false;

export function openPanel(panel) {
    if (!document.activeElement?.closest("#panel"))
        opener = document.activeElement;
    wantsFocus = true;
    setUi({ panel });
}

export function closePanel() {
    // A process that has moved has a new button, in another card.
    const target = opener?.isConnected ? opener : document.querySelector(`[data-process="${CSS.escape(ui.panel.key ?? "")}"]`);
    setUi({ panel: null });
    target?.focus({ preventScroll: true });
}

/** Focus a panel that has just been opened. Call this after rendering. */
export function focusPanel() {
    if (wantsFocus)
        document.getElementById("panel")?.focus();
    wantsFocus = false;
}

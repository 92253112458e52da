// Keeps the store fed, and reconnects when the feed ends or falls silent.

import { start } from "./backend.js";
import { applyUpdate, reset } from "./store.js";

const RETRY_MS = 2000;
const SILENCE_MS = 20000; // longer than the backend waits for omdiscd, whose error is more precise
const SILENT = { message: "the node has sent nothing for 20 seconds", reasons: [], hint: "is the network down, or the node overloaded?" };

let current = null;
let timer = 0;

function after(ms, callback) {
    clearTimeout(timer);
    timer = setTimeout(callback, ms);
}

function stop(error) {
    const old = current;
    current = null;
    old?.close();
    reset(error);
}

function fail(error) {
    stop(error);
    after(RETRY_MS, connect);
}

function connect() {
    const expectMore = () => after(SILENCE_MS, () => fail(SILENT));
    const feed = start(["feed"], {
        admin: true,
        onReply(update) {
            if (feed === current) {
                expectMore();
                applyUpdate(update);
            }
        },
    });
    current = feed;
    expectMore();
    feed.done.catch(error => feed === current && fail(error));
}

/** Connect, and again whenever administrative access is turned on or off: root sees the checkpoints of all users. */
export function startFeed() {
    const superuser = cockpit.dbus(null, { bus: "internal" }).proxy("cockpit.Superuser", "/superuser");
    let wasAdmin = null;
    const follow = () => {
        const isAdmin = Boolean(superuser.Current) && !["none", "init"].includes(superuser.Current);
        if (isAdmin !== wasAdmin) {
            wasAdmin = isAdmin;
            stop(null);
            connect();
        }
    };
    superuser.wait(() => {
        follow();
        superuser.addEventListener("changed", follow);
    });
}

// Runs omtools.web on the node, through Cockpit.

import { PYTHON } from "./interpreter.js";

/**
 * Start the backend and pass each of its replies to `onReply`. With `admin` it runs as root if administrative access is turned on.
 * Returns { done, close }; `done` rejects with an error in omdiscd's form: { code, message, reasons, hint }.
 */
export function start(words, { admin, onReply }) {
    const process = cockpit.spawn([PYTHON, "-I", "-m", "omtools.web", ...words], { err: "message", superuser: admin ? "try" : undefined });
    let partial = "";
    let error = null;
    process.stream(data => {
        const lines = (partial + data).split("\n");
        partial = lines.pop();
        for (const reply of lines.map(line => JSON.parse(line))) {
            if (reply.error)
                error = reply.error;
            else
                onReply(reply);
        }
    });
    const done = new Promise((resolve, reject) => process.then(resolve, failure => reject(error ?? describe(failure))));
    return { done, close: () => process.close("cancelled") };
}

/** Run the backend to its end and return its last reply. Progress goes to `onItem`. */
export async function ask(words, { admin = false, onItem = () => {} } = {}) {
    let answer;
    await start(words, { admin, onReply: reply => reply.more ? onItem(reply) : answer = reply }).done;
    return answer;
}

/** Send one request to omdiscd (mig/messages/control.py) and return its answer. */
export const request = (op, args, options) => ask(["request", op, JSON.stringify(args)], options);

function describe(failure) {
    if (failure.problem === "not-found" || failure.problem === "access-denied")
        return { code: "failed", message: `${PYTHON} cannot be run`, reasons: [], hint: "as root, run mosctl setup and read its notes" };
    if (failure.problem)
        return { code: "unknown", message: `the connection to Cockpit ended: ${failure.message}`, reasons: [], hint: "" };
    return { code: "failed", message: "the page's backend failed", reasons: failure.message.split("\n").slice(-3), hint: "" };
}

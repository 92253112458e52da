// Numbers, times and names as text.

export function size(bytes) {
    const units = ["B", "KiB", "MiB", "GiB", "TiB"];
    const power = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
    const n = bytes / 1024 ** power;
    return `${n.toFixed(n < 10 && power ? 1 : 0)} ${units[power]}`;
}

export function cpuTime(seconds) {
    const two = n => String(Math.floor(n)).padStart(2, "0");
    const minutes = Math.floor(seconds / 60);
    return minutes < 60 ? `${minutes}:${two(seconds % 60)}` : `${Math.floor(minutes / 60)}:${two(minutes % 60)}:${two(seconds % 60)}`;
}

export function span(seconds) {
    const [limit, unit] = [[172800, "days"], [7200, "h"], [120, "min"]].find(([least]) => seconds >= least) ?? [2, "s"];
    return `${Math.max(0, Math.round(seconds / (limit / 2)))} ${unit}`;
}

const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });

export const clock = t => CLOCK.format(t * 1000);
export const milliseconds = ms => ms < 1000 ? `${Math.round(ms)} ms` : `${(ms / 1000).toFixed(1)} s`;
export const percent = ratio => `${Math.round(100 * ratio)}%`;
export const count = (n, one, many = `${one}s`) => `${n.toLocaleString("en")} ${n === 1 ? one : many}`;
export const processName = p => `${p.comm} (${p.pid})`;
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Return the figures of a move or a checkpoint. */
export function figures(result) {
    return [
        result.pause_ms != null && `paused ${milliseconds(result.pause_ms)}`,
        result.total_ms != null && `${milliseconds(result.total_ms)} in all`,
        result.bytes > 0 && size(result.bytes),
    ].filter(Boolean).join(", ");
}

// Views describe the page with h(); render() changes the document to match, so that focus, selection and scrolling survive an update.
// Strings only ever become text nodes and attribute values: users choose the names of their processes.

const SVG = "http://www.w3.org/2000/svg";
const described = new WeakMap();

/** Describe an element. `selector` is "tag.class.class"; the property `key` identifies it among its siblings. */
export function h(selector, properties, ...children) {
    const [tag, ...classes] = selector.split(".");
    const { key, ...props } = properties ?? {};
    props.class = [...classes, props.class].filter(Boolean).join(" ") || null;
    return { tag, id: `${selector} ${key ?? ""}`, props, children };
}

/** Make the children of `parent` match a list of descriptions and strings. Booleans, null and "" are skipped. */
export function render(parent, children) {
    const wanted = children.flat(Infinity).filter(c => c !== null && c !== undefined && c !== "" && typeof c !== "boolean");
    const unused = new Map();
    for (const node of parent.childNodes) {
        const id = described.get(node)?.id;
        unused.has(id) ? unused.get(id).push(node) : unused.set(id, [node]);
    }
    const nodes = wanted.map(child => unused.get(child.id)?.shift() ?? create(parent, child));
    for (const node of [...unused.values()].flat())
        node.remove();
    let next = parent.firstChild;
    nodes.forEach((node, i) => {
        update(node, wanted[i]);
        if (node === next)
            next = node.nextSibling;
        else
            parent.insertBefore(node, next);
    });
}

function create(parent, child) {
    if (!child.tag)
        return document.createTextNode("");
    const isSvg = child.tag === "svg" || parent.namespaceURI === SVG;
    return isSvg ? document.createElementNS(SVG, child.tag) : document.createElement(child.tag);
}

function update(node, child) {
    if (!child.tag) {
        if (node.data !== String(child))
            node.data = child;
        return;
    }
    const old = described.get(node)?.props ?? {};
    for (const name of Object.keys({ ...old, ...child.props })) {
        if (old[name] !== child.props[name])
            setProperty(node, name, child.props[name]);
    }
    described.set(node, { id: child.id, props: child.props });
    render(node, child.children);
}

function setProperty(node, name, value) {
    if (name.startsWith("on"))
        node[name] = value ?? null;
    else if (name.startsWith("--")) // Cockpit's content security policy forbids the attribute "style"
        node.style.setProperty(name, value ?? "");
    else if (value === null || value === undefined || (value === false && !name.startsWith("aria-")))
        node.removeAttribute(name);
    else
        node.setAttribute(name, value);
}

// Access to the page and its URL.
//
// A view is a function that describes elements with `h`. `renderer` compares the description with the previous one and
// changes only what differs, so focus, selection and scroll position survive an update. Strings only ever become text
// nodes or attribute values; nothing is parsed as HTML. To skip an unchanged part, a view can return the same
// description again.

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path"]);
const TEXT = "#text";
const NO_PROPS = {};
/** The attributes that people read. */
const TEXT_PROPS = new Set(["title", "aria-label"]);
const BIDI_CONTROLS = /\p{Bidi_Control}/gu;

const templates = new Map();

/**
 * Describes an element: `h("a.button", { href }, "Open")`. The props are optional, and `key` identifies an element in a
 * list. Children are descriptions, strings, numbers, or arrays of these. `null`, `false` and "" are left out.
 */
export function h(selector, ...children) {
  const hasProps = children[0]?.constructor === Object && !children[0].selector;
  const props = hasProps ? children.shift() : NO_PROPS;
  return { selector, props, children: describeChildren(children), node: null };
}

/** Memoizes the last result of a view, because the page is rendered several times a second. */
export function remember(view) {
  let last = null;
  return (...values) => {
    if (!last?.values.every((value, index) => value === values[index])) last = { values, result: view(...values) };
    return last.result;
  };
}

/** Escapes bidirectional control characters, with which a value could reorder itself and the text around it. */
export function escapeBidiControls(text) {
  return text.replace(BIDI_CONTROLS, (character) => `\\u{${character.codePointAt(0).toString(16)}}`);
}

/** Flattens the children. An omitted child becomes an empty text node, so that its siblings keep their positions. */
function describeChildren(children, described = []) {
  for (const child of children) {
    if (Array.isArray(child)) describeChildren(child, described);
    else if (child?.selector) described.push(child);
    else described.push({ selector: TEXT, text: child || child === 0 ? String(child) : "", node: null });
  }
  return described;
}

/** Returns a function that makes the children of `root` match its arguments. */
export function renderer(root) {
  let previous = [];
  return (...children) => {
    const focused = document.activeElement;
    const next = describeChildren(children);
    updateChildren(root, previous, next);
    previous = next;
    // An element loses the focus when it is moved.
    if (focused !== document.activeElement) focused?.focus({ preventScroll: true });
  };
}

function updateChildren(parent, previous, next) {
  const isSame = (a, b) => a.selector === b.selector && a.props?.key === b.props?.key;
  if (previous.length === next.length && next.every((child, index) => isSame(child, previous[index]))) {
    next.forEach((child, index) => update(previous[index], child));
    return;
  }
  const identify = (child, index) => `${child.selector} ${child.props?.key ?? index}`;
  const unused = new Map(previous.map((child, index) => [identify(child, index), child]));
  next.forEach((child, index) => {
    const id = identify(child, index);
    if (unused.has(id)) update(unused.get(id), child);
    else create(child);
    unused.delete(id);
  });
  for (const child of unused.values()) child.node.remove();
  arrange(parent, next);
}

/** Puts the children in order. If one row has moved up or down in a long table, only that row is touched. */
function arrange(parent, children) {
  let cursor = parent.firstChild;
  for (const { node } of children) {
    if (node === cursor || node === cursor?.nextSibling) cursor = node.nextSibling;
    else parent.insertBefore(node, cursor);
  }
}

function update(previous, next) {
  if (previous === next) return;
  next.node = previous.node;
  if (next.selector !== TEXT) {
    updateChildren(next.node, previous.children, next.children);
    updateProps(next.node, previous.props, next.props);
  } else if (next.text !== previous.text) {
    next.node.data = escapeBidiControls(next.text);
  }
}

function create(description) {
  const { selector, text, props, children } = description;
  const node = selector === TEXT ? document.createTextNode(escapeBidiControls(text)) : template(selector).cloneNode();
  if (selector !== TEXT) {
    for (const child of children) node.appendChild(create(child));
    updateProps(node, NO_PROPS, props);
  }
  description.node = node;
  return node;
}

/** Returns an empty element for a selector. Cloning it is much faster than setting the classes of a new one. */
function template(selector) {
  if (!templates.has(selector)) {
    const [tag, ...classes] = selector.split(".");
    const element = SVG_TAGS.has(tag) ? document.createElementNS(SVG_NAMESPACE, tag) : document.createElement(tag);
    if (classes.length > 0) element.classList.add(...classes);
    templates.set(selector, element);
  }
  return templates.get(selector);
}

function updateProps(element, previous, next) {
  for (const name in previous) if (!(name in next)) setProp(element, name, null);
  for (const name in next) if (name !== "key" && next[name] !== previous[name]) setProp(element, name, next[name]);
}

function setProp(element, name, value) {
  // Writing back what the user has typed would disturb an input method.
  if (name === "value" && element === document.activeElement && element.value === value) return;
  // The content security policy forbids style attributes, so views pass custom properties such as `--share` instead.
  if (name.startsWith("--")) element.style.setProperty(name, value);
  else if (name.startsWith("on") || name === "value") element[name] = value;
  else if (value === null || value === undefined || value === false) element.removeAttribute(name);
  else element.setAttribute(name, TEXT_PROPS.has(name) ? escapeBidiControls(String(value)) : value);
}

/** Returns the parts of a URL such as `#/services/default/web?status=DOWN`. */
export function currentRoute() {
  const [path, query] = location.hash.slice(1).split("?");
  return { path, params: new URLSearchParams(query) };
}

/** Returns a parameter of the route, or "". Searches and filters live in the URL, so that links include them. */
export function param(name) {
  return currentRoute().params.get(name) ?? "";
}

/**
 * Sets a parameter of the route without adding to the browser's history. An empty value removes it. A list then returns
 * to its first page.
 */
export function setParam(name, value) {
  const { path, params } = currentRoute();
  params.delete("page");
  if (value) params.set(name, value);
  else params.delete(name);
  history.replaceState(null, "", params.size > 0 ? `#${path}?${params}` : `#${path}`);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

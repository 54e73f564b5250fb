// Builds elements. Data only ever becomes a text node or an attribute value, never markup.

/** @typedef {import("./api.js").Json} Json */
/** @typedef {Node | string | number | null | undefined | false} Leaf */
/** @typedef {Leaf | Leaf[]} Child */
/** @typedef {Record<string, string | number | boolean | undefined | ((event: Event) => unknown)>} Attributes */
/** @typedef {[title: string, cell: (row: Json) => Child, kind?: string]} Column */
/**
 * @typedef {object} Page
 * @property {string} title
 * @property {Child} [controls] Drawn once, so that a refresh does not disturb typing.
 * @property {() => Promise<Child[]>} load Drawn again at each refresh.
 */

/** @template {Element} E @param {E} element @param {Attributes} attributes @param {Child[]} children */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name.replace(/^on/, ""), value);
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : String(value));
  }
  for (const child of children.flat()) {
    if (child instanceof Node) element.append(child);
    else if (child || child === 0) element.append(String(child));
  }
  return element;
}

/** @template {keyof HTMLElementTagNameMap} T @param {T} tag @param {Attributes} attributes @param {Child[]} children */
export const el = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** @param {string} tag @param {Attributes} attributes @param {Child[]} children */
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** @param {string} title @param {Child[]} children */
export const section = (title, ...children) => el("section", {}, el("h2", {}, title), ...children);

/** @param {Child[]} children */
export const note = (...children) => el("p", { class: "note" }, ...children);

/** @param {Child[]} children */
export const warning = (...children) => el("p", { class: "warning" }, ...children);

/** @param {Json[]} rows @param {Column[]} columns @param {string} empty The text for no rows. */
export function table(rows, columns, empty) {
  if (rows.length === 0) return note(empty);
  const head = columns.map(([title, , kind]) => el("th", { scope: "col", class: kind }, title));
  const body = rows.map((row) =>
    el("tr", {}, ...columns.map(([, cell, kind]) => el("td", { class: kind }, cell(row)))),
  );
  return el("div", { class: "scroll" }, el("table", {}, el("thead", {}, el("tr", {}, head)), el("tbody", {}, body)));
}

/** A list of names and values. Empty values are left out. @param {[string, Child][]} pairs */
export function facts(pairs) {
  const known = pairs.filter(([, value]) => value);
  return el("dl", {}, ...known.map(([name, value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value))));
}

/** @param {string} status */
export const badge = (status) => el("span", { class: "badge", "data-status": status }, status.replace("_", " "));

/** @param {string} xid */
export const transactionHref = (xid) => `#/transactions/${encodeURIComponent(xid)}`;

/** @param {string | null} xid */
export const xidLink = (xid) => xid && el("a", { class: "code", href: transactionHref(xid) }, xid);

/** @param {number} ms */
export function duration(ms) {
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 60_000) return `${(ms / 1000).toFixed(1)} s`;
  const minutes = Math.floor(ms / 60_000);
  return minutes < 60
    ? `${minutes} min ${Math.floor(ms / 1000) % 60} s`
    : `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

/** @param {string} at A time in RFC 3339. */
export const time = (at) => el("time", { datetime: at }, at.replace("T", " ").replace("Z", " UTC"));

/** @param {Json} wait What it waits for. */
export const awaited = (wait) => (wait.table ? `${wait.table} (${wait.key})` : `a row lock in ${wait.resource}`);

/**
 * A form whose fields are the page's parameters. They are kept in the address, so that a search can be shared.
 * @param {URLSearchParams} parameters
 * @param {[name: string, label: string, options?: [value: string, text: string][]][]} fields
 */
export function filters(parameters, fields) {
  const controls = fields.map(([name, label, options]) => {
    const choices = options?.map(([value, text]) => el("option", { value }, text));
    const control = choices ? el("select", { name }, choices) : el("input", { name, type: "search" });
    control.value = parameters.get(name) ?? "";
    control.addEventListener("input", () => {
      if (control.value) parameters.set(name, control.value);
      else parameters.delete(name);
      history.replaceState(null, "", `${location.hash.split("?")[0]}?${parameters}`);
      requestRefresh();
    });
    return el("label", {}, label, control);
  });
  return el("form", { class: "filters", role: "search", onsubmit: (event) => event.preventDefault() }, controls);
}

export const requestRefresh = () => dispatchEvent(new Event("atone-refresh"));

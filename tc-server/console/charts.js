// Small SVG drawings: a series over time, a transaction's timeline, and the wait graph.
import { awaited, duration, el, svg, transactionHref } from "./dom.js";

/** @typedef {import("./api.js").Json} Json */

/** @param {string} text @param {number} length */
const clip = (text, length) => (text.length > length ? `${text.slice(0, length - 1)}…` : text);

/** A card with the current value and one value a second. @param {string} title @param {number} now @param {number[]} values */
export function series(title, now, values) {
  const [width, height, highest] = [300, 56, Math.max(0, ...values)];
  const x = (/** @type {number} */ at) => (at * width) / Math.max(values.length - 1, 1);
  const points = values
    .map((value, at) => `${x(at)},${height - 2 - (value / (highest || 1)) * (height - 6)}`)
    .join(" ");
  const range = `peak ${highest.toLocaleString()} in the last ${duration(values.length * 1000)}`;
  const chart = svg(
    "svg",
    { viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none", "aria-hidden": "true" },
    svg("polygon", { class: "area", points: `0,${height} ${points} ${width},${height}` }),
    svg("polyline", { class: "line", points }),
  );
  const value = el("strong", {}, now.toLocaleString());
  return el("figure", {}, el("figcaption", {}, title), value, chart, el("small", {}, range));
}

/** @typedef {{from: number, to: number, kind: string, text: string}} Bar Times are milliseconds since the begin. */

/** One lane of bars for each label. @param {[string, Bar[]][]} lanes @param {number} total */
export function timeline(lanes, total) {
  const [left, width, step] = [230, 1100, 28];
  const x = (/** @type {number} */ at) => left + (Math.min(Math.max(at, 0), total) / (total || 1)) * (width - left - 8);
  const bottom = lanes.length * step + 4;
  const ticks = [0, 0.25, 0.5, 0.75, 1].flatMap((part) => {
    const [at, anchor] = [x(part * total), part === 1 ? "end" : "middle"];
    return [
      svg("line", { class: "grid", x1: at, x2: at, y1: 0, y2: bottom }),
      svg("text", { class: "muted", x: at, y: bottom + 16, "text-anchor": anchor }, duration(part * total)),
    ];
  });
  const rows = lanes.flatMap(([label, bars], lane) => [
    svg("text", { x: 0, y: lane * step + 19 }, clip(label, 30)),
    ...bars.map(({ from, to, kind, text }) => {
      const box = { x: x(from), y: lane * step + 6, width: Math.max(x(to) - x(from), 4), height: 16, rx: 3 };
      return svg(
        "rect",
        { ...box, "data-kind": kind },
        svg("title", {}, `${text}: ${duration(Math.max(to - from, 0))}`),
      );
    }),
  ]);
  const label = "The branches over time. The tables below have the same facts.";
  const chart = svg("svg", { viewBox: `0 0 ${width} ${bottom + 22}`, role: "img", "aria-label": label }, ticks, rows);
  const all = lanes.flatMap(([, bars]) => bars);
  const legend = [...new Set(all.map((bar) => bar.kind))].map((kind) => {
    const texts = new Set(all.filter((bar) => bar.kind === kind).map((bar) => bar.text));
    return el("li", {}, el("span", { "data-kind": kind }), [...texts].join(", "));
  });
  return el("div", { class: "timeline scroll" }, chart, el("ul", { class: "legend" }, legend));
}

/** Blockers are on the left, and an arrow leads from each waiter to them. @param {Json[]} waits @param {Json} transactions */
export function waitGraph(waits, transactions) {
  const [width, height, gap] = [250, 50, 230];
  /** @type {Map<string, {xid: string | null, x: number, y: number}>} */
  const nodes = new Map();
  const name = (/** @type {Json} */ actor, /** @type {string} */ resource) => {
    const text = actor.xid ?? `connection ${actor.connection ?? "?"} of ${resource}`;
    nodes.set(text, { xid: actor.xid, x: -1, y: 0 });
    return text;
  };
  const edges = waits.flatMap((wait) =>
    [...wait.blocked_by].map((by) => ({ from: name(wait, wait.resource), to: name(by, wait.resource), wait })),
  );
  let rows = 0;
  const place = (/** @type {string} */ key, /** @type {number} */ depth) => {
    const node = nodes.get(key);
    if (!node || node.x >= 0) return;
    const first = rows;
    Object.assign(node, { x: 2 + depth * (width + gap), y: 2 + rows * (height + 14) });
    for (const edge of edges) if (edge.to === key) place(edge.from, depth + 1);
    if (rows === first) rows += 1;
  };
  // Every member of a cycle waits, so the second pass places those.
  for (const key of nodes.keys()) if (!edges.some((edge) => edge.from === key)) place(key, 0);
  for (const key of nodes.keys()) place(key, 0);

  const arrows = edges.flatMap(({ from, to, wait }) => {
    const [a, b] = [nodes.get(from), nodes.get(to)];
    if (!a || !b) return [];
    const [y1, x2, y2] = [a.y + height / 2, b.x + width, b.y + height / 2];
    const path = `M${a.x},${y1} H${x2 + 50} C${x2 + 20},${y1} ${x2 + 40},${y2} ${x2 + 8},${y2}`;
    const end = { x: a.x - 8, "text-anchor": "end" };
    return [
      svg("path", { class: "edge", d: path }),
      svg("path", { class: "head", d: `M${x2},${y2} l9,-5 v10 z` }),
      svg("text", { ...end, y: y1 - 6 }, clip(awaited(wait), 26)),
      svg("text", { ...end, y: y1 + 15, class: "muted" }, duration(wait.waited_ms)),
    ];
  });
  const boxes = [...nodes].map(([key, { xid, x, y }]) => {
    const tx = xid && transactions[xid];
    const about = tx ? [tx.name, tx.status, ...tx.accounts].filter(Boolean).join(" · ") : "local transaction";
    return svg(
      xid ? "a" : "g",
      { href: xid ? transactionHref(xid) : undefined, class: "node" },
      svg("rect", { x, y, width, height, rx: 8 }),
      svg("text", { class: "code", x: x + 12, y: y + 21 }, clip(key, 29)),
      svg("text", { class: "muted", x: x + 12, y: y + 39 }, clip(about, 34)),
    );
  });
  const right = Math.max(...[...nodes.values()].map((node) => node.x)) + width + 4;
  const size = { width: right, height: rows * (height + 14) - 10 };
  return el("div", { class: "graph scroll" }, svg("svg", { ...size, "aria-label": "Wait graph" }, arrows, boxes));
}

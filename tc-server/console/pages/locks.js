// The wait graph, and the global locks with their holders and waiters.
import { get } from "../api.js";
import { waitGraph } from "../charts.js";
import { duration, el, filters, note, section, table, time, xidLink } from "../dom.js";

const LIMIT = 200;
/** The most waits that the graph shows, longest first. */
const WAITS = 50;

/** @param {import("../api.js").Json} one */
const waiter = (one) =>
  el("div", {}, xidLink(one.xid) ?? `connection ${one.connection}`, `, ${duration(one.waited_ms)}`);

/** @type {import("../dom.js").Column[]} */
const COLUMNS = [
  ["Database", (lock) => lock.resource],
  ["Table", (lock) => lock.table],
  ["Index", (lock) => lock.index],
  ["Key", (lock) => lock.key, "code text"],
  ["Mode", (lock) => lock.mode],
  ["Holder", (lock) => xidLink(lock.xid)],
  ["Since", (lock) => time(lock.since)],
  ["Waiters", (lock) => lock.waiters.map(waiter)],
];

/** @param {URLSearchParams} parameters @returns {import("../dom.js").Page} */
export default function locks(parameters) {
  const controls = filters(parameters, [
    ["table", "Table"],
    ["key", "Key"],
    ["database", "Database"],
  ]);
  async function load() {
    const [{ waits, transactions }, { locks }] = await Promise.all([
      get("waits", { limit: `${WAITS}` }),
      get("locks", { ...Object.fromEntries(parameters), limit: `${LIMIT}` }),
    ]);
    const more = locks.length === LIMIT && note(`These are the first ${LIMIT}. Filter to find others.`);
    return [
      section("Who waits for whom", waits.length > 0 ? waitGraph(waits, transactions) : note("No session waits now.")),
      section("Global locks", table(locks, COLUMNS, "No lock matches."), more),
    ];
  }
  return { title: "Locks", controls, load };
}

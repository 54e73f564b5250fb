// The newest transactions, with search.
import { get } from "../api.js";
import { badge, duration, el, filters, note, table, time, xidLink } from "../dom.js";

const LIMIT = 100;
const STATUSES = ["active", "blocked", "rolling_back", "rolled_back", "committed"];

/** @type {import("../dom.js").Column[]} */
const COLUMNS = [
  ["Transaction", (tx) => xidLink(tx.xid)],
  ["Status", (tx) => badge(tx.status)],
  ["Name", (tx) => tx.name, "text"],
  ["Accounts", (tx) => tx.accounts.join(", ")],
  ["Begun", (tx) => time(tx.begun_at)],
  ["Duration", (tx) => duration(tx.duration_ms), "number"],
  ["Branches", (tx) => tx.branches, "number"],
  ["Reason", (tx) => tx.reason, "text"],
];

/** @param {URLSearchParams} parameters @returns {import("../dom.js").Page} */
export default function transactions(parameters) {
  /** @type {[string, string][]} */
  const statuses = STATUSES.map((status) => [status, status.replace("_", " ")]);
  /** @type {[string, string][]} */
  const ages = [10, 60, 600].map((seconds) => [
    `${seconds * 1000}`,
    seconds < 60 ? `${seconds} s` : `${seconds / 60} min`,
  ]);
  const controls = filters(parameters, [
    ["search", "Xid, name or account"],
    ["status", "Status", [["", "any"], ...statuses]],
    ["older_than_ms", "Older than", [["", "any"], ...ages]],
  ]);
  async function load() {
    const found = (await get("transactions", { ...Object.fromEntries(parameters), limit: `${LIMIT}` })).transactions;
    const more = found.length === LIMIT && note(`These are the newest ${LIMIT}. Search to find others.`);
    return [el("section", {}, table(found, COLUMNS, "No transaction matches."), more)];
  }
  return { title: "Transactions", controls, load };
}

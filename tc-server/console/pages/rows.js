// A blocked branch: its dirty rows with their before, after and current values, and the ways to resolve it.
import { button } from "../actions.js";
import { get, mayOperate, messageOf, transactionPath } from "../api.js";
import { el, note, requestRefresh, table, warning } from "../dom.js";

/** @typedef {import("../api.js").Json} Json */

/** @type {[how: string, title: string, text: string][]} */
export const REMEDIES = [
  ["difference", "Difference", "Subtract from each number what the branch has added, and keep the later change."],
  ["restore", "Restore", "Undo the branch. Later changes are lost in the columns that it has changed."],
  ["keep-current", "Keep current", "Undo nothing, not even the branch's other rows. Any repair is then manual."],
];

/** @type {[string, string, string][]} */
const CALL_CHOICES = [
  ["retry", "Retry.", "Call the target again, with a new count of attempts."],
  ["gone", "Give up.", "Stop calling the target. Any repair is then manual."],
];

/** @param {Json} column @param {string} image */
function value(column, image) {
  if (!(image in column)) return el("em", {}, "no row");
  const text = column[image] ?? el("em", {}, "NULL");
  return image === "current" && column.differs ? el("mark", {}, text) : text;
}

/** @type {import("../dom.js").Column[]} */
const COLUMNS = [
  ["Column", (column) => [column.column, column.differs && el("strong", {}, " (differs)")]],
  ["Before the branch", (column) => value(column, "before"), "code text"],
  ["After the branch", (column) => value(column, "after"), "code text"],
  ["Now", (column) => value(column, "current"), "code text"],
];

/** @type {import("../dom.js").Column} */
const BECOMES = ["Becomes", (column) => value(column, "becomes"), "code text"];

/** @param {Json} inspection */
export function rows({ error, trouble, rows, more, as_left }) {
  if (error) return [warning(error)];
  const shown = [...rows].flatMap((row) => [
    el("h3", {}, `${row.table} `, el("code", {}, row.key), `: ${row.state.replace("_", " ")}`),
    table(row.columns, "remains" in row ? [...COLUMNS, BECOMES] : COLUMNS, ""),
  ]);
  const isListed = [...rows].some((row) => row.state === "as_left");
  const others = as_left > 0 && !isListed && note(`Other rows that are as the branch left them: ${as_left}.`);
  const clean = rows.length === 0 && !trouble && note("No row is dirty now.");
  return [trouble && warning(trouble), ...shown, clean, more > 0 && note(`${more} more rows are not shown.`), others];
}

/**
 * Reading rows queries the database, so it is repeated only on request or after a new event.
 * @param {Json} tx @param {Json} branch @param {Map<string, Json>} inspections
 */
export async function blockedBranch(tx, branch, inspections) {
  const path = (/** @type {string} */ last) => transactionPath(tx.xid, "branches", branch.branch, last);
  const failureOf = (/** @type {Json} */ reply) =>
    reply.branch_status !== "done" && "It is ordered, but has not finished yet. This page shows when it has.";
  const target = `branch ${branch.sequence} of ${tx.xid}`;
  const resolution = { label: "Resolve", target, path: path("resolve"), failureOf };
  if (branch.kind !== "at") {
    const failure = branch.kind.startsWith("seata_") ? "has failed in its Seata client" : "has used up its attempts";
    const problem = branch.kind === "xa" ? "was committed outside Atone" : failure;
    const text = `Branch ${branch.sequence} on ${branch.resource} ${problem}.`;
    return el(
      "section",
      { class: "alarm" },
      el("h2", {}, `Branch ${branch.sequence} on ${branch.resource} is blocked`),
      el("p", {}, branch.reason),
      el("div", { class: "buttons" }, button({ ...resolution, text, choices: CALL_CHOICES })),
    );
  }
  const key = `${branch.branch} ${tx.timeline.length}`;
  if (mayOperate() && !inspections.has(key)) {
    inspections.set(key, await get(path("rows"), { limit: "1000" }).catch((error) => ({ error: messageOf(error) })));
  }
  const inspection = inspections.get(key);
  const onclick = () => {
    inspections.clear();
    requestRefresh();
  };
  const text = "Run the undo again, after you have fixed the rows. It is blocked again if they still differ.";
  const previewLink = (/** @type {string[]} */ [how, title, effect]) => {
    const href = `#/resolutions?${new URLSearchParams({ how, xid: tx.xid, branch: branch.branch })}`;
    return el("li", {}, el("a", { href }, `Preview: ${title}`), `. ${effect}`);
  };
  return el(
    "section",
    { class: "alarm" },
    el("h2", {}, `The rollback of branch ${branch.sequence} on ${branch.resource} is blocked`),
    el("p", {}, branch.reason),
    inspection
      ? rows(inspection)
      : note("Reading the rows and resolving the branch need a token with the role operate."),
    inspection && el("ul", {}, REMEDIES.map(previewLink)),
    el(
      "div",
      { class: "buttons" },
      inspection && el("button", { "data-key": path("rows"), onclick }, "Read the rows again"),
      button({ ...resolution, label: "Retry", text, fields: { how: "retry" } }),
    ),
  );
}

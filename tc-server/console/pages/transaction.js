// One transaction: its branches over time, their sessions and statements, its locks and its events.
import { button } from "../actions.js";
import { get, transactionPath } from "../api.js";
import { timeline } from "../charts.js";
import { awaited, badge, duration, el, facts, note, section, table, time, warning, xidLink } from "../dom.js";
import { blockedBranch } from "./rows.js";

/** @typedef {import("../api.js").Json} Json */
/** @typedef {import("../charts.js").Bar} Bar */

/** The most branches and locks that are drawn. */
const LIMIT = 100;

/** What a branch of each kind does before the decision, after a commit and after a rollback.
 * @type {Record<string, string[]>} */
const PHASES = {
  at: ["locks held", "clean-up", "undo"],
  xa: ["prepared", "commit", "rollback"],
  tcc: ["reserved", "confirm", "cancel"],
  saga: ["running", "done", "compensation"],
  messages: ["held back", "release", "discard"],
};

/** @type {import("../dom.js").Column[]} */
const LOCK = [
  ["Database", (lock) => lock.resource],
  ["Table", (lock) => lock.table],
  ["Index", (lock) => lock.index],
  ["Key", (lock) => lock.key, "code text"],
  ["Mode", (lock) => lock.mode],
];

/** @type {import("../dom.js").Column[]} */
const DEPENDENCY = [
  ["Transaction", (read) => read.writer ?? "unknown", "code"],
  ["Status", (read) => read.writer_status.replace("_", " ")],
  ["Database", (read) => read.resource],
  ["The read that saw its change", (read) => read.statement, "code text"],
];

/** @type {import("../dom.js").Column[]} */
const EVENT = [
  ["Time", (event) => time(event.at)],
  ["Event", (event) => event.event.replace("_", " ")],
  ["Branch", (event) => event.branch, "code"],
  ["Detail", (event) => event.detail, "text"],
];

/** @param {Json} tx @param {Json[]} branches */
function chart(tx, branches) {
  const since = (/** @type {string} */ at) => Date.parse(at) - Date.parse(tx.begun_at);
  const when = (/** @type {string[]} */ kinds, branch = "") => {
    const event = [...tx.timeline].find((one) => kinds.includes(one.event) && (one.branch ?? "") === branch);
    return event ? since(event.at) : undefined;
  };
  const [end, decided] = [tx.duration_ms, when(["commit", "rollback"])];
  const committed = tx.status === "committed";
  const kind = committed ? "cleanup" : "undo";
  /** @type {[string, Bar[]][]} */
  const lanes = branches.map(({ branch, kind: mode, sequence, resource, started_at, registered_at }) => {
    const [held, onCommit, onRollback] = PHASES[mode.replace("seata_", "")];
    const text = committed ? onCommit : onRollback;
    const [registered, done] = [since(registered_at), when(["branch_done", "failed"], branch) ?? end];
    const blocked = when(["blocked"], branch);
    /** @type {Bar[]} */
    const bars = [{ from: registered, to: Math.min(decided ?? end, done), kind: "held", text: held }];
    if (decided !== undefined && decided <= done) bars.push({ from: decided, to: blocked ?? done, kind, text });
    if (blocked !== undefined) bars.push({ from: blocked, to: done, kind: "blocked", text: "blocked" });
    if (mode === "at")
      bars.push({ from: since(started_at ?? registered_at), to: registered, kind: "local", text: "local transaction" });
    return [`Branch ${sequence} on ${resource}`, bars];
  });
  /** @type {Bar[]} */
  const waits = [...tx.waits].map(({ at, waited_ms }) => ({
    from: since(at),
    to: since(at) + waited_ms,
    kind: "wait",
    text: "lock wait",
  }));
  return timeline(waits.length > 0 ? [...lanes, ["Lock waits", waits]] : lanes, end);
}

/** @param {Json} branch */
function branchCard(branch) {
  /** @type {string[]} */
  const statements = branch.statements ?? [];
  return el(
    "article",
    {},
    el("h3", {}, `Branch ${branch.sequence} on ${branch.resource || "no database"} `, badge(branch.status)),
    branch.status !== "blocked" && branch.reason && warning(branch.reason),
    facts([
      ["Id", el("code", {}, branch.branch)],
      ["Kind", branch.kind !== "at" && branch.kind],
      ["Call", branch.operation && `${branch.operation} ${branch[branch.operation]}`],
      ["Attempts", branch.attempts],
      ["Last error", branch.last_error],
      ["Account", branch.account],
      ["Client", branch.client],
      ["Proxy", branch.proxy],
      ["Connection", branch.connection],
      ["Keys", ["at", "seata_at"].includes(branch.kind) && branch.keys],
      ["Trace", branch.traceparent?.split("-")[1]],
    ]),
    statements.length > 0 && el("pre", {}, statements.join("\n")),
    branch.statement_count > statements.length && note(`${branch.statement_count} statements in all.`),
  );
}

/** @type {import("../dom.js").Column[]} */
const WAITER = [
  [
    "Session",
    ({ resource, connection }) =>
      el("a", { href: `#/sessions?${new URLSearchParams({ database: resource })}` }, `${resource} ${connection ?? ""}`),
  ],
  ["Transaction", (wait) => xidLink(wait.xid)],
  ["Waits for", (wait) => awaited(wait), "text"],
  ["Waited", (wait) => duration(wait.waited_ms), "number"],
];

/** @param {Json} tx */
function actions(tx) {
  const text = "All its branches are undone, and then its global locks are released. Further writes in it fail.";
  if (tx.status !== "active") return false;
  return button({
    label: "Roll back",
    target: `transaction ${tx.xid}`,
    text,
    path: transactionPath(tx.xid, "rollback"),
  });
}

/** @param {string} xid @returns {import("../dom.js").Page} */
export default function transaction(xid) {
  /** @type {Map<string, Json>} */
  const inspections = new Map();
  async function load() {
    const [tx, { waits }] = await Promise.all([get(transactionPath(xid), { limit: String(LIMIT) }), get("waits")]);
    const waiters = [...waits].filter((wait) => [...wait.blocked_by].some((one) => one.xid === tx.xid));
    const head = el("h2", { class: "summary" }, el("code", {}, tx.xid), badge(tx.status), actions(tx));
    if (!tx.timeline) return [el("section", {}, head, note("Only its outcome is still retained."))];
    /** @type {Json[]} */
    const branches = tx.branches.slice(0, LIMIT);
    const blocked = [...tx.branches].filter((branch) => branch.status === "blocked");
    const begunBy = tx.begun_by && [tx.begun_by.account, tx.begun_by.client].filter(Boolean).join(" at ");
    const summary = facts([
      ["Name", tx.name],
      ["Begun", time(tx.begun_at)],
      ["Begun by", begunBy],
      ["Duration", duration(tx.duration_ms)],
      ["Owner", tx.owner],
      ["Times out", tx.status === "active" && time(tx.deadline_at)],
      ["Tenant", tx.tenant],
      ["Reason", tx.status !== "blocked" && tx.reason],
    ]);
    const rest = (/** @type {number} */ count) => count > LIMIT && note(`${count - LIMIT} more are not shown.`);
    return [
      el("section", {}, head, summary),
      await Promise.all(blocked.map((branch) => blockedBranch(tx, branch, inspections))),
      waiters.length > 0 &&
        section("Sessions that wait for it", table(waiters.slice(0, LIMIT), WAITER, ""), rest(waiters.length)),
      branches.length > 0 && section("Timeline", chart(tx, branches)),
      section("Branches", branches.length > 0 ? branches.map(branchCard) : note("None."), rest(tx.branches.length)),
      tx.dependencies && section("Its commit waits for", table(tx.dependencies.slice(0, LIMIT), DEPENDENCY, "None.")),
      section("Locks", table(tx.locks, LOCK, "None."), rest(tx.lock_count)),
      section("Events", table(tx.timeline, EVENT, "None.")),
    ];
  }
  return { title: "Transaction", load };
}

// Rates, blocked rollbacks, other problems, the oldest transactions and the hottest rows.
import { ApiError, get } from "../api.js";
import { series } from "../charts.js";
import { duration, el, section, table, xidLink } from "../dom.js";

/** @type {[title: string, field: string][]} */
const CHARTS = [
  ["Commits per second", "commits_per_s"],
  ["Rollbacks per second", "rollbacks_per_s"],
  ["Active transactions", "active"],
  ["Global locks", "locks"],
  ["Waiting sessions", "waiters"],
  ["Lock waits per second", "waits_per_s"],
];

/** @type {import("../dom.js").Column[]} */
const TRANSACTION = [
  ["Transaction", (tx) => xidLink(tx.xid)],
  ["Name", (tx) => tx.name, "text"],
  ["Accounts", (tx) => tx.accounts.join(", ")],
  ["Age", (tx) => duration(tx.age_ms), "number"],
  ["Locks", (tx) => tx.locks, "number"],
];

/** @type {import("../dom.js").Column[]} */
const HOT_ROW = [
  ["Database", (row) => row.resource],
  ["Table", (row) => el("a", { href: `#/locks?${new URLSearchParams({ table: row.table })}` }, row.table)],
  ["Key", (row) => row.key, "code text"],
  ["Waits", (row) => row.waits, "number"],
  ["Time waited", (row) => duration(row.waited_ms), "number"],
];

const COUNTER_ADVICE =
  "If transactions only add to a column of such a row, as in SET n = n - 1, declare it under [[database.counter]] " +
  "in the proxy's configuration. They then do not wait for each other.";

/** @type {Record<string, string>} */
const PROBLEM_NAMES = { failing_calls: "Calls keep failing", backlog: "Backlog", gave_up: "Messages given up" };
/** @type {import("../dom.js").Column[]} */
const PROBLEM = [
  ["Problem", (problem) => PROBLEM_NAMES[problem.kind] ?? problem.kind],
  ["Target", (problem) => problem.target],
  ["Where", (problem) => (problem.xid ? xidLink(problem.xid) : el("a", { href: "#/messages" }, problem.resource))],
  ["Count", (problem) => problem.count, "number"],
  ["Oldest", (problem) => duration(problem.age_ms), "number"],
  ["Last error", (problem) => problem.error ?? "", "text"],
];

/** @type {Record<string, string>} */
const ALARM_NAMES = {
  lost_commits: "Lost commits",
  two_writers: "Two writers",
  stalled: "Stalled",
  unhealthy_proxy: "Unhealthy proxy",
  clock_skew: "Clock skew",
  audit_log: "Audit log",
  nacos: "Nacos",
  unserved: "Database not served",
  no_database: "No database",
  settings_differ: "Settings differ",
  missing_node: "Missing node",
  refused_server: "Refused server",
};
/** @type {import("../dom.js").Column[]} */
const ALARM = [
  ["Problem", (problem) => ALARM_NAMES[problem.kind] ?? problem.kind],
  ["Where", (problem) => (problem.xid ? xidLink(problem.xid) : (problem.resource ?? ""))],
  ["Details", (problem) => problem.message, "text"],
];

/** Only a leader has an overview. Without one, the health page says why. @param {unknown} error @returns {Promise<never>} */
async function explainOutage(error) {
  const reason = error instanceof ApiError && error.status === 503 && (await get("health")).reason;
  throw reason ? new ApiError(503, `No transaction can begin: ${reason}.`) : error;
}

/** @returns {import("../dom.js").Page} */
export default function overview() {
  async function load() {
    const [page, { reasons }] = await Promise.all([get("overview").catch(explainOutage), get("health/verdict")]);
    const { now, history, blocked, oldest, hot_rows, delivery_problems = [] } = page;
    // These two kinds have tables of their own.
    const problems = [...reasons].filter((reason) => !["blocked", "delivery"].includes(reason.kind));
    const charts = CHARTS.map(([title, field]) =>
      series(
        title,
        now[field],
        [...history].map((one) => one[field]),
      ),
    );
    const stuck = table(blocked, [...TRANSACTION, ["Reason", (tx) => tx.reason, "text"]], "");
    const resolveAll = el("p", {}, el("a", { href: "#/resolutions?how=difference" }, "Preview a resolution of all"));
    return [
      now.blocked > 0 &&
        el("section", { class: "alarm" }, el("h2", {}, `Blocked rollbacks: ${now.blocked}`), stuck, resolveAll),
      problems.length > 0 && el("section", { class: "alarm" }, el("h2", {}, "Problems"), table(problems, ALARM, "")),
      delivery_problems.length > 0 &&
        el("section", { class: "alarm" }, el("h2", {}, "Delivery problems"), table(delivery_problems, PROBLEM, "")),
      el("div", { class: "charts" }, charts),
      section("Oldest active transactions", table(oldest, TRANSACTION, "No transaction is active.")),
      section("Hottest rows", table(hot_rows, HOT_ROW, "No session has recently waited for a global lock.")),
      hot_rows.length > 0 && el("p", { class: "note" }, COUNTER_ADVICE),
    ];
  }
  return { title: "Overview", load };
}

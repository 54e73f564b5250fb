// The preview of a resolution for blocked rollbacks, and the lasting record of all resolutions.
import { button } from "../actions.js";
import { get, mayOperate, messageOf, post } from "../api.js";
import { el, filters, note, requestRefresh, section, table, time, warning, xidLink } from "../dom.js";
import { REMEDIES, rows } from "./rows.js";

/** @typedef {import("../api.js").Json} Json */

/** @type {import("../dom.js").Column[]} */
const RECORD = [
  ["Time", (one) => el("a", { href: `#/resolutions?${new URLSearchParams({ xid: one.xid })}` }, time(one.at))],
  ["Transaction", (one) => xidLink(one.xid)],
  ["Database", (one) => one.resource],
  ["How", (one) => one.how],
  ["Who", (one) => one.by],
  ["Reason", (one) => one.reason, "text"],
  ["Direct writes", (one) => one.direct_writes, "text"],
];

/** The fields of the request for these filters. @param {URLSearchParams} parameters */
function requestOf(parameters) {
  const { how, xid, branch, table: name } = Object.fromEntries(parameters);
  if (xid) return { how, xid, ...(branch && { branch }) };
  return name ? { how, table: name } : { how, all: true };
}

/** @param {Json} plan Why some of its branches stay blocked, or an empty text. */
const obstacles = (plan) => [...plan.branches].flatMap((branch) => branch.obstacle || []).join("; ");

/** @param {Json} planned */
function plannedBranch({ how, obstacle, rows: found }) {
  return [
    el("h3", {}, xidLink(found.xid), ` on ${found.resource}: ${how}`),
    obstacle && warning(`It stays blocked: ${obstacle}`),
    ...rows(found),
  ];
}

/** @param {Json} plan @param {Json} request @param {() => void} forget */
function preview(plan, request, forget) {
  const again = el("button", { "data-key": "again", onclick: () => forget() ?? requestRefresh() }, "Preview again");
  if (plan.error || plan.branches.length === 0) {
    return section("Preview", plan.error ? warning(plan.error) : note("No such rollback is blocked."), again);
  }
  const xids = [...new Set([...plan.branches].map((branch) => branch.rows.xid))];
  const apply = button({
    label: "Apply",
    target: `${request.how} to ${xids.length === 1 ? xids[0] : `${xids.length} transactions`}`,
    text: "The rows become as shown, and their locks are released. Nothing is changed if a row has changed since.",
    path: "resolutions",
    fields: { ...request, confirm: plan.code },
    failureOf: (reply) => forget() ?? (obstacles(reply) && `Not all is resolved: ${obstacles(reply)}`),
  });
  return section("Preview", ...[...plan.branches].map(plannedBranch), el("div", { class: "buttons" }, again, apply));
}

/** @param {Json} record */
function recorded({ resolutions, missing }) {
  const withRows = [...resolutions].filter((one) => one.rows);
  return section(
    "Record",
    [...missing].map((why) => warning(`This list is incomplete. ${why}`)),
    table(resolutions, RECORD, "No resolution is recorded."),
    ...withRows.map((one) => [el("h3", {}, `Branch ${one.branch} on ${one.resource}`), ...rows(one.rows)]),
  );
}

/** @param {URLSearchParams} parameters @returns {import("../dom.js").Page} */
export default function resolutions(parameters) {
  /** @type {[string, string][]} */
  const remedies = REMEDIES.map(([how, title]) => [how, title]);
  const controls = filters(parameters, [
    ["how", "Resolve by", [["", "nothing"], ...remedies]],
    ["xid", "Xid"],
    ["table", "Table"],
  ]);
  // A refresh must not replace the rows that the operator is about to confirm. Reading them also queries the databases.
  /** @type {Map<string, Json>} */
  const answers = new Map();
  /** @param {string} key @param {() => Promise<Json>} ask @returns {Promise<Json>} */
  async function once(key, ask) {
    const answer = answers.get(key) ?? (await ask().catch((error) => ({ error: messageOf(error) })));
    answers.set(key, answer);
    return answer;
  }
  async function load() {
    if (!mayOperate()) return [note("Previews and the record show rows, so they need a token with the role operate.")];
    const [request, xid] = [requestOf(parameters), parameters.get("xid")];
    const plan = request.how && (await once(JSON.stringify(request), () => post("resolutions", request)));
    const record = await once(`record ${xid}`, () => get("resolutions", xid ? { xid } : {}));
    return [
      plan && preview(plan, request, () => answers.clear()),
      record.error ? warning(record.error) : recorded(record),
    ];
  }
  return { title: "Resolutions", controls, load };
}

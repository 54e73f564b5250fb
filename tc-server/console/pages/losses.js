// The times that a database went back, and the transactions that each one left half-done.
import { button } from "../actions.js";
import { get } from "../api.js";
import { badge, el, note, section, table, time, warning, xidLink } from "../dom.js";

/** @typedef {import("../api.js").Json} Json */

const LIMIT = 200;

/** @param {number} loss */
export const lossLink = (loss) => el("a", { href: `#/losses?loss=${loss}` }, `Loss ${loss}`);

/** @param {Json} summary */
function acknowledgement({ loss, acknowledged_by }) {
  if (acknowledged_by !== null) return `acknowledged by ${acknowledged_by}`;
  const text = "You declare that its transactions are reconciled. This ends the alarm, and changes no data.";
  return button({ label: "Acknowledge", target: `loss ${loss}`, text, path: `losses/${loss}/ack` });
}

/** @param {Json} transaction @param {boolean} lost */
function branches(transaction, lost) {
  const chosen = [...transaction.branches].filter((branch) => branch.lost === lost);
  return chosen.map((branch) => {
    const rows = [...branch.rows].map((row) => el("small", { class: "code" }, `${row.table} (${row.key})`));
    return el("div", {}, `${branch.resource} (${branch.kind})`, rows);
  });
}

/** @type {import("../dom.js").Column[]} */
const LOSSES = [
  ["Loss", (loss) => lossLink(loss.loss)],
  ["Database", (loss) => loss.resource],
  ["Complete until", (loss) => (loss.since ? time(loss.since) : "before the first commit")],
  ["Noticed", (loss) => time(loss.noticed_at)],
  ["Lost", (loss) => `${loss.lost_count}${loss.incomplete ? " or more" : ""}`, "number"],
  ["Came back", (loss) => loss.returned_count, "number"],
  ["Action", acknowledgement, "action"],
];

/** @type {import("../dom.js").Column[]} */
const LOST = [
  ["Transaction", ({ xid, name }) => [xidLink(xid), el("small", {}, name)]],
  ["Committed", (transaction) => time(transaction.committed_at)],
  ["Lost", (transaction) => branches(transaction, true), "text"],
  ["Kept", (transaction) => branches(transaction, false), "text"],
];

/** @type {import("../dom.js").Column[]} */
const RETURNED = [
  ["Transaction", (transaction) => xidLink(transaction.xid)],
  ["Status", (transaction) => badge(transaction.status)],
];

/** @param {string} number */
async function loadDetails(number) {
  const loss = await get(`losses/${encodeURIComponent(number)}`);
  const isCut = Math.max(loss.lost.length, loss.returned.length) > LIMIT;
  return [
    loss.incomplete && warning("The loss is older than the retention. Earlier transactions are affected too."),
    el("section", {}, table([loss], LOSSES, "")),
    section("Committed, but half-done", table(loss.lost.slice(0, LIMIT), LOST, "None.")),
    section("Rolled back, but came back", table(loss.returned.slice(0, LIMIT), RETURNED, "None.")),
    isCut && note(`These are the first ${LIMIT}. atone lost show ${loss.loss} lists all.`),
  ];
}

async function loadList() {
  const page = await get("losses");
  return [el("section", {}, table(page.losses, LOSSES, "No database has lost commits."))];
}

/** @param {URLSearchParams} parameters @returns {import("../dom.js").Page} */
export default function losses(parameters) {
  const number = parameters.get("loss");
  return { title: "Lost commits", load: () => (number ? loadDetails(number) : loadList()) };
}

// What operators have done, on all nodes.
import { get } from "../api.js";
import { el, table, time, warning, xidLink } from "../dom.js";

/** @type {import("../dom.js").Column[]} */
const COLUMNS = [
  ["Time", (event) => time(event.at)],
  ["Who", (event) => [event.who, el("small", {}, `${event.peer}, node ${event.node}`)]],
  ["Action", (event) => event.action, "text"],
  ["Transaction", (event) => xidLink(event.xid)],
  ["Reason", (event) => event.why, "text"],
  ["Outcome", (event) => event.outcome, "text"],
];

/** @returns {import("../dom.js").Page} */
export default function audit() {
  async function load() {
    const { audit, missing_nodes } = await get("audit", { forced: "true" });
    const missing = [...missing_nodes].map(({ node, error }) =>
      warning(`The log of node ${node} is missing: ${error}`),
    );
    return [missing, el("section", {}, table(audit, COLUMNS, "No operator has changed anything."))];
  }
  return { title: "Audit log", load };
}

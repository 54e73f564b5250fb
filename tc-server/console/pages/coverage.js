// The writes to the tables that global transactions use, with and without an xid.
import { get } from "../api.js";
import { duration, el, filters, note, section, table, warning } from "../dom.js";

/** A count that should be zero. @param {number} count */
const unwanted = (count) => (count ? el("strong", {}, count) : 0);

/** @type {import("../dom.js").Column[]} */
const COLUMNS = [
  ["Untagged", (one) => unwanted(one.untagged), "number"],
  ["Refused", (one) => unwanted(one.refused), "number"],
  ["Tagged", (one) => one.tagged, "number"],
  ["Last", (one) => `${duration(one.idle_ms)} ago`, "number"],
  ["Account", (one) => one.account],
  ["Statement", (one) => one.statement || "(others)", "code text"],
];

/** @type {import("../dom.js").Column[]} */
const REQUEST_COLUMNS = [
  ["Count", (one) => one.count, "number"],
  ["Last", (one) => `${duration(one.idle_ms)} ago`, "number"],
  ["Gateway", (one) => one.gateway],
  ["Request", (one) => one.request, "code text"],
];

/** @param {import("../api.js").Json[]} tables */
function summary(tables) {
  if (tables.length === 0) return note("No global transaction has written, or no write matches.");
  const count = tables.filter((one) => one.untagged > 0).length;
  if (count === 0) return note("No table has untagged writes.");
  return warning(`${count} of ${tables.length} tables have untagged writes. No rollback undoes them.`);
}

/** @param {URLSearchParams} parameters @returns {import("../dom.js").Page} */
export default function coverage(parameters) {
  const controls = filters(parameters, [
    ["table", "Table"],
    ["account", "Account"],
    ["database", "Database"],
  ]);
  async function load() {
    const page = await get("coverage", Object.fromEntries(parameters));
    const missing = [...page.missing_proxies].map((name) => warning(`${name} did not reply.`));
    const tables = [...page.tables].map((one) =>
      section(`${one.resource}: ${one.table || "no table"}`, table(one.statements, COLUMNS, "")),
    );
    const requests = [...(page.unrouted_requests ?? [])];
    if (requests.length > 0) {
      tables.push(section("Requests that matched no route", table(requests, REQUEST_COLUMNS, "")));
    }
    return [missing, summary(page.tables), tables];
  }
  return { title: "Coverage", controls, load };
}

// The client sessions of all proxies.
import { button } from "../actions.js";
import { get } from "../api.js";
import { awaited, badge, duration, el, filters, note, table, warning, xidLink } from "../dom.js";

const LIMIT = 200;

/** @param {import("../api.js").Json} session */
function kill({ resource, connection }) {
  const text = `Connection ${connection} of ${resource} is closed, and its open local transaction is rolled back. A global transaction keeps its global locks.`;
  const path = `sessions/${encodeURIComponent(resource)}/${connection}/kill`;
  return button({ label: "Kill", target: `connection ${connection}`, text, path });
}

/** @param {import("../api.js").Json} one */
const blocker = (one) => el("div", {}, xidLink(one.xid) ?? `connection ${one.connection}`);

/** @type {import("../dom.js").Column[]} */
const COLUMNS = [
  ["Connection", (session) => `${session.resource} ${session.connection}`],
  ["Client", (session) => [`${session.account} at ${session.client}`, el("small", {}, `via ${session.proxy}`)]],
  ["Connected", (session) => duration(session.connected_ms), "number"],
  [
    "State",
    ({ state, wait }) => [badge(state), wait && el("small", {}, `${duration(wait.waited_ms)} for ${awaited(wait)}`)],
  ],
  ["Transaction", (session) => xidLink(session.xid)],
  ["Statement", (session) => session.statement ?? session.statements.at(-1), "code text"],
  ["Blocked by", (session) => session.wait?.blocked_by.map(blocker)],
  ["Action", kill, "action"],
];

/** @param {URLSearchParams} parameters @returns {import("../dom.js").Page} */
export default function sessions(parameters) {
  const controls = filters(parameters, [
    ["account", "Account"],
    ["database", "Database"],
  ]);
  async function load() {
    const page = await get("sessions", { ...Object.fromEntries(parameters), limit: `${LIMIT}` });
    const missing = [...page.missing_proxies].map((name) => warning(`${name} did not reply.`));
    const more = page.sessions.length === LIMIT && note(`These are the first ${LIMIT}. Filter to find others.`);
    return [missing, el("section", {}, table(page.sessions, COLUMNS, "No session matches."), more)];
  }
  return { title: "Sessions", controls, load };
}

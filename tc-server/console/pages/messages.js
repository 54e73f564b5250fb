// The undelivered messages in the outboxes of all databases.
import { button } from "../actions.js";
import { get } from "../api.js";
import { badge, duration, el, filters, note, table, warning, xidLink } from "../dom.js";

const LIMIT = 200;

/** A reply without the message means that its database has not answered. @param {import("../api.js").Json} reply */
const failureOf = ({ messages, missing }) =>
  messages.length === 0 && `The retry is not confirmed, and may still happen: ${missing.join("; ")}`;

/** @param {import("../api.js").Json} message */
function retry({ id, target, state }) {
  const text = `The message is sent to ${target} again, with a new count of attempts. Later messages with its key may have arrived already.`;
  if (state !== "gave_up") return false;
  return button({ label: "Retry", target: `message ${id}`, text, path: "messages/retry", fields: { id }, failureOf });
}

/** @type {import("../dom.js").Column[]} */
const COLUMNS = [
  ["Message", ({ id, resource }) => [el("code", {}, id), el("small", {}, `in ${resource}`)]],
  ["Target", (message) => message.target],
  ["Key", (message) => message.key, "code text"],
  ["State", ({ state, xid }) => [badge(state), xid && el("small", {}, xidLink(xid))]],
  ["Age", (message) => duration(message.age_ms), "number"],
  ["Attempts", (message) => message.attempts, "number"],
  ["Last error", (message) => message.error, "text"],
  ["Action", retry, "action"],
];

/** @param {URLSearchParams} parameters @returns {import("../dom.js").Page} */
export default function messages(parameters) {
  const controls = filters(parameters, [["target", "Target"]]);
  async function load() {
    const page = await get("messages", { ...Object.fromEntries(parameters), limit: `${LIMIT}` });
    const missing = [...page.missing].map((why) => warning(`The list is incomplete: ${why}`));
    const empty = missing.length > 0 ? "None in the rest." : "No undelivered messages.";
    const more = page.messages.length === LIMIT && note(`These are the oldest ${LIMIT}. Filter to find others.`);
    return [missing, el("section", {}, table(page.messages, COLUMNS, empty), more)];
  }
  return { title: "Messages", controls, load };
}

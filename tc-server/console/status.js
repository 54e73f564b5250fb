// The bar that stays in view on every page: the verdict on health, the last error, and the age of old data.
import { get, messageOf } from "./api.js";
import { badge, duration, el } from "./dom.js";

/** A page that has not been refreshed for this long is marked as old. */
const OLD_AFTER_MS = 5000;
/** The bar must leave room for the page. The overview lists all reasons. */
const REASONS = 2;

const find = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const [verdictLine, problemLine, ageLine] = ["verdict", "problem", "age"].map(find);

/** @type {number | null} When the page's data arrived. */
let loadedAt = null;

/** @param {HTMLElement} line @param {string | null} text */
function show(line, text) {
  line.hidden = text === null;
  if (line.textContent !== (text ?? "")) line.textContent = text;
}

/** @param {string | null} text */
export const showProblem = (text) => show(problemLine, text);

/** Asks for the verdict, and shows it. If the request fails, the verdict is `unknown`. */
export async function showVerdict() {
  const unknown = (/** @type {unknown} */ error) => ({ verdict: "unknown", reasons: [{ message: messageOf(error) }] });
  const { verdict, reasons } = await get("health/verdict").catch(unknown);
  const messages = [...reasons].slice(0, REASONS).map((reason) => el("span", { class: "reason" }, reason.message));
  const more = reasons.length > REASONS && el("a", { href: "#/" }, `${reasons.length - REASONS} more`);
  const next = el("p", {}, badge(verdict), messages, more);
  verdictLine.hidden = loadedAt === null && verdict === "unknown";
  if (verdictLine.textContent !== next.textContent) verdictLine.replaceChildren(...next.childNodes);
}

/** Hides the verdict and the age, while nobody is signed in. */
export function clearStatus() {
  [loadedAt, verdictLine.hidden] = [null, true];
  showAge(null);
}

export function noteLoaded() {
  loadedAt = Date.now();
}

/** Marks the page if its data is old. @param {string | null} pause Why it is not being refreshed, if that is on purpose. */
export function showAge(pause) {
  const age = loadedAt === null ? 0 : Date.now() - loadedAt;
  const isOld = age >= OLD_AFTER_MS;
  document.body.classList.toggle("old", isOld);
  show(ageLine, isOld ? `This page is ${duration(age)} old: ${pause ?? "the coordinator has not answered"}.` : null);
}

// Signs in, chooses the page by the address, and refreshes it.
import { ApiError, get, hasToken, messageOf, setToken, user } from "./api.js";
import { el, note } from "./dom.js";
import audit from "./pages/audit.js";
import cluster from "./pages/cluster.js";
import coverage from "./pages/coverage.js";
import databases from "./pages/databases.js";
import locks from "./pages/locks.js";
import losses from "./pages/losses.js";
import messages from "./pages/messages.js";
import overview from "./pages/overview.js";
import resolutions from "./pages/resolutions.js";
import sessions from "./pages/sessions.js";
import transaction from "./pages/transaction.js";
import transactions from "./pages/transactions.js";
import { clearStatus, noteLoaded, showAge, showProblem, showVerdict } from "./status.js";

/** @typedef {import("./dom.js").Page} Page */

const REFRESH_MS = 2000;
const THEME = "atone-theme";

/** @type {[path: string, title: string, open: (parameters: URLSearchParams) => Page][]} */
const PAGES = [
  ["", "Overview", overview],
  ["transactions", "Transactions", transactions],
  ["resolutions", "Resolutions", resolutions],
  ["locks", "Locks", locks],
  ["sessions", "Sessions", sessions],
  ["coverage", "Coverage", coverage],
  ["messages", "Messages", messages],
  ["databases", "Databases", databases],
  ["losses", "Lost commits", losses],
  ["cluster", "Cluster", cluster],
  ["audit", "Audit log", audit],
];

const find = (/** @type {string} */ selector) => /** @type {HTMLElement} */ (document.querySelector(selector));
const main = find("main");

/** @type {{page: Page, region: HTMLElement} | null} */
let current = null;
let [paused, latest, loading] = [false, 0, false];
/** Resolves when no mouse button or finger is down. A click is lost if its element is replaced before that. */
let released = Promise.resolve();

function drawControls() {
  const root = document.documentElement;
  const toggleTheme = () => {
    const dark = (root.dataset.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches && "dark")) === "dark";
    root.dataset.theme = dark ? "light" : "dark";
    localStorage.setItem(THEME, root.dataset.theme);
  };
  const pause = el("button", { "aria-pressed": String(paused), title: "Stop the automatic refresh" }, "Pause");
  pause.addEventListener("click", () => {
    paused = !paused;
    pause.setAttribute("aria-pressed", String(paused));
  });
  const account = [
    ...(user.name ? [el("span", {}, `${user.name} (${user.role})`)] : []),
    ...(hasToken() ? [el("button", { onclick: () => signIn(null) }, "Sign out")] : []),
  ];
  find("#controls").replaceChildren(pause, el("button", { onclick: toggleTheme }, "Theme"), ...account);
}

/** @param {string | null} why */
function signIn(why) {
  setToken(null);
  current = null;
  drawControls();
  clearStatus();
  showProblem(why);
  const token = el("input", {
    type: "password",
    name: "token",
    required: true,
    pattern: " *[!-~]+ *",
    autocomplete: "off",
  });
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    setToken(token.value.trim());
    drawControls();
    open();
  };
  const form = el(
    "form",
    { class: "sign-in", onsubmit },
    el("h1", {}, "Sign in"),
    el("label", {}, "Token", token),
    note("Create one with ", el("code", {}, "atone token create"), ". It is kept until you close this tab."),
    el("button", { class: "primary" }, "Sign in"),
  );
  main.replaceChildren(form);
  token.focus();
}

function open() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  const [name, xid] = path.split("/");
  const entry = PAGES.find(([own]) => own === name) ?? PAGES[0];
  const page = name === "transactions" && xid ? transaction(xid) : entry[2](new URLSearchParams(query));
  const link = (/** @type {typeof entry} */ [own, title]) =>
    el("a", { href: `#/${own}`, "aria-current": own === entry[0] && "page" }, title);
  find("nav").replaceChildren(...PAGES.map(link));
  document.title = `${page.title} · Atone`;
  const [heading, region] = [el("h1", { tabindex: -1 }, page.title), el("div", {}, note("Loading…"))];
  main.replaceChildren(el("div", { class: "title" }, heading, page.controls), region);
  heading.focus();
  current = { page, region };
  refresh();
}

/** Replaces the contents, and keeps the keyboard focus and the scroll positions. @param {HTMLElement} region @param {HTMLElement} next */
function redraw(region, next) {
  if (region.isEqualNode(next)) return;
  const key = (/** @type {Element} */ element) => element.getAttribute("data-key") ?? element.getAttribute("href");
  const focused = region.contains(document.activeElement) ? document.activeElement : null;
  const twins = () =>
    [...region.querySelectorAll("a, button, .scroll")].filter((one) => focused && key(one) === key(focused));
  const place = focused ? twins().indexOf(focused) : -1;
  const scrolled = [...region.querySelectorAll(".scroll")].map((one) => one.scrollLeft);
  region.replaceChildren(...next.childNodes);
  for (const [at, one] of region.querySelectorAll(".scroll").entries()) one.scrollLeft = scrolled[at] ?? 0;
  /** @type {HTMLElement | undefined} */ (twins()[place])?.focus({ preventScroll: true });
}

async function refresh() {
  if (!current) return;
  const [{ page, region }, own] = [current, ++latest];
  loading = true;
  try {
    if (!user.role) {
      Object.assign(user, await get("whoami"));
      drawControls();
    }
    const [contents] = await Promise.all([page.load(), showVerdict()]);
    await released;
    if (own !== latest) return;
    redraw(region, el("div", {}, ...contents));
    noteLoaded();
    showProblem(null);
    showAge(null);
  } catch (error) {
    if (own !== latest) return;
    if (error instanceof ApiError && error.status === 401) signIn(hasToken() ? error.message : null);
    else showProblem(messageOf(error));
    if (region.textContent === "Loading…") region.replaceChildren();
  } finally {
    if (own === latest) loading = false;
  }
}

/** Why the page is not refreshed now, if it is not. */
function pauseReason() {
  if (paused) return "the refresh is paused";
  if (getSelection()?.isCollapsed === false) return "it is not refreshed while text is selected";
  if (document.querySelector("dialog")) return "it is not refreshed while a dialog is open";
  return document.hidden ? "its tab was hidden" : null;
}

const theme = localStorage.getItem(THEME);
if (theme) document.documentElement.dataset.theme = theme;
addEventListener("hashchange", open);
addEventListener("atone-refresh", refresh);
addEventListener("keydown", (event) => {
  const search = main.querySelector("input");
  if (event.key !== "/" || !search || event.target instanceof HTMLInputElement) return;
  event.preventDefault();
  search.focus();
});
addEventListener("pointerdown", () => {
  released = new Promise((resolve) => {
    // The click event follows in the same task.
    const release = () => setTimeout(resolve);
    for (const end of ["pointerup", "pointercancel", "contextmenu"]) addEventListener(end, release, { once: true });
  });
});
setInterval(() => {
  const pause = pauseReason();
  showAge(pause);
  if (!pause && !loading) refresh();
}, REFRESH_MS);
drawControls();
open();

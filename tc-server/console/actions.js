// Buttons that change something. Each opens a dialog that asks for a reason, which goes to the audit log.
import { mayOperate, messageOf, post, user } from "./api.js";
import { el, requestRefresh } from "./dom.js";

/**
 * @typedef {object} Action
 * @property {string} label
 * @property {string} target What it applies to, such as "transaction 01MASF3S7BKZ17".
 * @property {string} text What it will do.
 * @property {string} path
 * @property {Record<string, unknown>} [fields] Fixed fields of the request.
 * @property {(reply: import("./api.js").Json) => string | false} [failureOf] What an accepted request has not achieved.
 * @property {[value: string, title: string, text: string][]} [choices] The values of `how`.
 */

/** @param {Action} action */
export function button(action) {
  const allowed = mayOperate();
  const title = allowed ? undefined : "This needs a token with the role operate.";
  const key = [action.path, ...Object.values(action.fields ?? {})].join("/");
  return el("button", { "data-key": key, disabled: !allowed, title, onclick: () => ask(action) }, action.label);
}

/** @param {Action} action */
function ask({ label, target, text, path, fields, choices, failureOf }) {
  const choice = (/** @type {string[]} */ [value, title, more]) => {
    const input = el("input", { type: "radio", name: "how", value, required: true });
    return el("label", { class: "choice" }, input, el("span", {}, el("strong", {}, title), " ", more));
  };
  const failure = el("p", { class: "warning", role: "alert", hidden: true });
  const submit = el("button", { type: "submit", class: "primary" }, label);
  const cancel = el("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  const form = el(
    "form",
    {},
    el("h2", { id: "dialog-title" }, `${label} ${target}`),
    el("p", {}, text),
    choices && el("fieldset", {}, el("legend", {}, "How"), choices.map(choice)),
    el("label", {}, "Reason", el("input", { name: "reason", required: true, maxlength: 250, autocomplete: "off" })),
    !user.name && el("label", {}, "Your name", el("input", { name: "by", required: true, maxlength: 32 })),
    failure,
    el("div", { class: "buttons" }, cancel, submit),
  );
  /** @type {HTMLDialogElement} */
  const dialog = el("dialog", { "aria-labelledby": "dialog-title", onclose: () => dialog.remove() }, form);
  // A request that has been sent cannot be taken back, so the dialog stays until its outcome is known.
  dialog.addEventListener("cancel", (event) => cancel.disabled && event.preventDefault());
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    [submit.disabled, cancel.disabled] = [true, true];
    const body = { by: user.name, ...fields, ...Object.fromEntries(new FormData(form)) };
    const problem = await post(path, body).then((reply) => failureOf?.(reply), messageOf);
    [submit.disabled, cancel.disabled] = [false, false];
    if (problem) Object.assign(failure, { textContent: problem, hidden: false });
    else dialog.close();
    requestRefresh();
  });
  // A dialog must not stay above the page of something else.
  addEventListener("hashchange", () => dialog.close(), { once: true });
  document.body.append(dialog);
  dialog.showModal();
}

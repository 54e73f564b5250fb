// The HTTP API. The token lasts as long as the browser tab.

/** @typedef {Record<string, any>} Json A JSON object, as docs/http-api.md describes it. */

const TOKEN = "atone-token";

export class ApiError extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** @type {{name: string | null, role: string | null}} Who is signed in. Without tokens, the name is null. */
export const user = { name: null, role: null };

/** @param {string | null} token */
export function setToken(token) {
  if (token) sessionStorage.setItem(TOKEN, token);
  else sessionStorage.removeItem(TOKEN);
  Object.assign(user, { name: null, role: null });
}

export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;

export const mayOperate = () => user.role === "operate";

/** @param {string} path @param {RequestInit} options @returns {Promise<Json>} */
async function call(path, options) {
  // A browser could not follow a redirect to the leader, so a follower must pass the request on.
  const headers = new Headers({ "Atone-Forward": "true" });
  if (hasToken()) headers.set("Authorization", `Bearer ${sessionStorage.getItem(TOKEN)}`);
  const response = await fetch(`v1/${path}`, { ...options, headers, redirect: "error" }).catch(() => {
    throw new ApiError(0, "The coordinator does not answer.");
  });
  const body = await response.json().catch(() => ({ error: `Unexpected response (HTTP ${response.status}).` }));
  if (body.error) throw new ApiError(response.status, body.error);
  return body;
}

/** Empty parameters are left out. @param {string} path @param {Record<string, string>} [parameters] */
export function get(path, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value));
  return call(`${path}?${query}`, { signal: AbortSignal.timeout(20_000) });
}

/** @param {string} path @param {Json} body */
export const post = (path, body) => call(path, { method: "POST", body: JSON.stringify(body) });

/** @param {string} xid @param {string[]} more The further segments. */
export const transactionPath = (xid, ...more) => ["transactions", xid, ...more].map(encodeURIComponent).join("/");

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

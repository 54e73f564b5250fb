// A call to another service within a global transaction.
const { Content } = require("./content.js");
const { notCovered } = require("./coverage.js");

const SAFE_METHODS = ["GET", "HEAD", "OPTIONS"];
/** With these errors no connection was made, so the service has done nothing. */
const NOT_CONNECTED = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"];

/** Until it is answered, it prevents the commit, because the service may have done half of its work. */
class Call {
  content = new Content();
  #scope;
  #host;
  #request;
  /** Earlier calls with the same method and URL that got no answer. */
  #repeats;
  #hasFailed = false;

  /**
   * @param {import("./scope.js").Scope} scope
   * @param {string} method
   * @param {URL} url
   */
  constructor(scope, method, url) {
    this.#scope = scope;
    this.#host = url.host;
    this.#request = `${method} ${url}`;
    const calls = /** @type {Call[]} */ ([...scope.unanswered.keys()]);
    this.#repeats = calls.filter((call) => call.#hasFailed && call.#request === this.#request);
    scope.writes++;
    if (!SAFE_METHODS.includes(method)) scope.unanswered.set(this, url.host);
  }

  /**
   * @param {number} status
   * @param {string[]} headers their names in lower case
   */
  answered(status, headers) {
    const scope = this.#scope;
    const hasJoined = headers.includes("atone-joined");
    if (headers.includes("atone-conflict")) scope.hasConflict = true;
    // A load balancer answers so for a service that did not.
    if (!hasJoined && status >= 500) return this.failed(undefined);
    const repeated = status < 400 ? this.#repeats.filter((call) => call.content.equals(this.content)) : [];
    for (const call of [this, ...repeated]) scope.unanswered.delete(call);
    // An error may come from a load balancer, or from a handler outside the participant.
    if (hasJoined || status >= 400) return;
    const advice = "make it a participant, or remove it from the hosts of instrumentHttp";
    notCovered(scope, `${this.#host} did not confirm that it joined the global transaction; ${advice}`);
  }

  /** @param {any} error */
  failed(error) {
    this.#hasFailed = true;
    if (NOT_CONNECTED.includes(error?.code)) this.#scope.unanswered.delete(this);
  }
}

/**
 * Judges the response to a call without the xid. A third party may be called so, but a participant's writes would
 * survive a rollback. Returns the error for the call, if it must fail.
 * @param {import("./scope.js").Scope} scope
 * @param {URL} url
 * @param {string[]} headers their names in lower case
 */
function refusalOfUnlisted(scope, url, headers) {
  if (!headers.includes("atone-unjoined")) return undefined;
  const problem = "is a participant, but was called without the xid, so a rollback would not undo its writes";
  return notCovered(scope, `${url.host} ${problem}; add it to forwardTo of instrumentHttp, or call it in detached()`);
}

exports.Call = Call;
exports.SAFE_METHODS = SAFE_METHODS;
exports.refusalOfUnlisted = refusalOfUnlisted;

// The driver postgres.js. It is an ES module, so it is looked up from the application's directory.
const { createRequire } = require("node:module");
const { dirname, join } = require("node:path");
const { pathToFileURL } = require("node:url");
const { notCovered } = require("./coverage.js");
const { current } = require("./scope.js");
const { observe, tag, verify } = require("./tagging.js");

/** @typedef {import("./scope.js").Scope} Scope */

/** @type {WeakSet<Scope>} They have met a database that is not Atone. A further probe would abort its transaction. */
const warned = new WeakSet();
/** @type {WeakSet<object>} */
const patched = new WeakSet();

async function findPostgresJs() {
  for (const from of [__filename, join(process.cwd(), "index.js"), process.argv[1]]) {
    let main;
    try {
      main = createRequire(from ?? __filename).resolve("postgres");
    } catch {
      // It is not installed there.
      continue;
    }
    // Version 3 has a CommonJS copy beside the ES module.
    for (const folder of [dirname(main), dirname(main).replace(/cjs[\\/]src$/, "src")]) {
      const found = await import(pathToFileURL(join(folder, "query.js")).href).catch(() => undefined);
      if (found?.Query) patchQuery(found.Query);
    }
  }
}

/**
 * For an application whose copy is not found, as in a bundle.
 * @param {(strings: TemplateStringsArray) => object} sql
 */
function instrumentPostgresJs(sql) {
  // A query does not run until it is awaited.
  patchQuery(sql`SELECT 1`.constructor);
}

/** @param {any} Query */
function patchQuery(Query) {
  if (patched.has(Query)) return;
  patched.add(Query);
  const { handle, run } = Query.prototype;
  if (!run) {
    Query.prototype.handle = function () {
      const scope = this.executed ? undefined : current();
      const message = "postgres.js before version 4 is not covered by global transactions; upgrade it";
      const error = scope && notCovered(scope, message);
      if (!error) return handle.call(this);
      this.executed = true;
      this.reject(error);
    };
    return;
  }
  Query.prototype.run = function () {
    const scope = current();
    if (!scope) return run.call(this);
    prepare(Query, this, scope).then(
      () => run.call(this),
      (error) => this.reject(error),
    );
  };
}

/**
 * @param {any} Query
 * @param {any} query
 * @param {Scope} scope
 */
async function prepare(Query, query, scope) {
  // This comes first, because a file's handler would run the file in place of the probe.
  if (query.strings.length === 0) {
    const message =
      "the files and batches of postgres.js are not covered by global transactions; send each statement as a query";
    const error = notCovered(scope, message);
    if (error) throw error;
    return;
  }
  const probe = (/** @type {string} */ text) => new Query([text], [], query.handler, { simple: true, prepare: false });
  if (!warned.has(scope) && !(await verify(scope, query.handler, probe))) warned.add(scope);
  const built = query.build();
  const text = tag(scope, built.text);
  if (text !== built.text) {
    // No later transaction has this text, so it must stay out of the statement cache.
    query.built = { ...built, text, dynamic: true };
    query.options = { ...query.options, prepare: false };
  }
  const reject = query.reject.bind(query);
  query.reject = (/** @type {unknown} */ error) => {
    observe(scope, error);
    reject(error);
  };
}

module.exports = { findPostgresJs, instrumentPostgresJs };

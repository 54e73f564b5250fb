// Refuses a write by a driver that the package cannot cover: `mariadb` outside Prisma, and `pg.native`.
const { createRequire } = require("node:module");
const { dirname, join } = require("node:path");
const { pathToFileURL } = require("node:url");
const { notCovered } = require("./coverage.js");
const { onLoad } = require("./modules.js");
const { current } = require("./scope.js");
const { patch } = require("./session.js");
const { kindOf } = require("./sql.js");

const MARIADB_CLASSES = ["connection-promise", "connection-callback", "pool-promise", "pool-callback"];

async function watchUncoveredDrivers() {
  onLoad(/^pg\/lib\/native\/client\.js$/, (module) => refuseWrites(module.exports, "query", "pg.native", "pg.Client"));
  onLoad(new RegExp(`^mariadb/lib/(${MARIADB_CLASSES.join("|")})\\.js$`), (module) => patchMariadb(module.exports));
  // From release 3.5 on it is an ES module, so it is looked up from the application's directory.
  for (const from of [__filename, join(process.cwd(), "index.js"), process.argv[1]]) {
    let main;
    try {
      main = createRequire(from ?? __filename).resolve("mariadb");
    } catch {
      // It is not installed there.
      continue;
    }
    if (!main.endsWith(".cjs")) continue;
    for (const name of MARIADB_CLASSES) {
      // With another layout the driver stays unseen, which must not stop the application.
      const found = await import(pathToFileURL(join(dirname(main), `../lib/${name}.js`)).href).catch(() => undefined);
      patchMariadb(found?.default);
    }
  }
}

/** @param {any} type a class of connections or pools */
function patchMariadb(type) {
  if (typeof type !== "function") return;
  for (const method of ["query", "execute", "batch", "prepare"]) {
    if (method in type.prototype) refuseWrites(type, method, "the driver mariadb", "mysql2");
  }
  // A patch also carries callbacks, which would otherwise run in another request's transaction.
  for (const method of ["getConnection", "beginTransaction", "commit", "rollback"]) {
    if (method in type.prototype) patch(type.prototype, method, (_, call, args) => call(...args));
  }
}

/**
 * @param {any} type
 * @param {string} method takes a text or its options first, and may take a callback last
 * @param {string} driver
 * @param {string} replacement a driver that is covered
 */
function refuseWrites(type, method, driver, replacement) {
  const advice = `use ${replacement}, or run it in detached() if a rollback must not undo it`;
  const message = `a write by ${driver} is not covered by global transactions; ${advice}`;
  patch(type.prototype, method, (_, send, args) => {
    const scope = current();
    if (!scope) return send(...args);
    const text = String(args[0]?.sql ?? args[0]?.text ?? args[0]);
    // Prisma's statements have their tags already, and an application may tag its own by hand.
    const escapes = ["write", "mixed"].includes(kindOf(text)) && !text.includes(scope.xid);
    const refusal = escapes && notCovered(scope, message);
    if (!refusal) return send(...args);
    const callback = args.find((one) => typeof one === "function");
    return callback ? process.nextTick(callback, refusal) : Promise.reject(refusal);
  });
}

module.exports = { watchUncoveredDrivers };

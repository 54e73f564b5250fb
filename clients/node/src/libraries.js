// Instruments the libraries that the application loads, without being told of them.
const { AsyncResource } = require("node:async_hooks");
const { watchHttp } = require("./http.js");
const { onLoad } = require("./modules.js");
const { patchMysql } = require("./mysql.js");
const { patchConnection, patchPool: patchMysql2Pool } = require("./mysql2.js");
const { patchClient, patchPool } = require("./pg.js");
const { findPostgresJs } = require("./postgres.js");
const { patchPrismaRuntime } = require("./prisma.js");
const { current, detached } = require("./scope.js");
const { patch } = require("./session.js");
const { settings } = require("./settings.js");
const { watchUncoveredDrivers } = require("./uncovered.js");

/** @type {Promise<void> | undefined} */
let ready;

/** Starts once. It resolves when the ES modules are instrumented too. */
function instrumentLibraries() {
  if (ready) return ready;
  onLoad(/^pg\/lib\/client\.js$/, (module) => patchClient(module.exports));
  onLoad(/^pg-pool\/index\.js$/, (module) => patchPool(module.exports));
  onLoad(/^mysql2\/lib\/connection\.js$/, (module) => patchConnection(module.exports));
  onLoad(/^mysql2\/lib\/pool\.js$/, (module) => patchMysql2Pool(module.exports));
  onLoad(/^mysql\/lib\/(Connection|Pool)\.js$/, (module) => patchMysql(module.exports));
  // A generated client has its own copy of the runtime.
  onLoad(/\/runtime\/(client|library)\.js$/, patchPrismaRuntime);
  onLoad(/^@nestjs\/core\/exceptions\/exceptions-handler\.js$/, (module) => patchNest(module.exports));
  onLoad(/^sequelize\/lib\/transaction\.js$/, (module) => patchSequelize(module.exports));
  onLoad(/^sequelize\/lib\/model\.js$/, (module) => patchSequelizeModel(module.exports));
  watchHttp();
  ready = Promise.all([findPostgresJs(), watchUncoveredDrivers()]).then(() => {});
  return ready;
}

/**
 * Nest answers an exception by itself, so the error middleware of Express never sees it.
 * @param {any} exports
 */
function patchNest({ ExceptionsHandler }) {
  patch(ExceptionsHandler.prototype, "next", (_, next, args) => {
    const scope = current();
    if (scope) scope.hasFailed = true;
    return next(...args);
  });
}

/**
 * A local commit is not final within a global transaction.
 * @param {any} Transaction
 */
function patchSequelize(Transaction) {
  patch(Transaction.prototype, "afterCommit", (_, register, [hook]) => {
    const scope = current();
    if (!scope || typeof hook !== "function" || !settings.deferCommitHooks) return register(hook);
    // The hook gets back every AsyncLocalStorage of the local commit, such as the application's tenant.
    return register((/** @type {unknown} */ transaction) =>
      scope.afterCommit(AsyncResource.bind(() => detached(() => hook(transaction)))),
    );
  });
}

/** @type {WeakMap<object, number>} The id of the scope in which a Sequelize instance was built or loaded. */
const builtIn = new WeakMap();

/**
 * An instance sends only the values that it takes for changed. If it outlives an attempt that has saved it, the next
 * attempt would send nothing.
 * @param {any} Model
 */
function patchSequelizeModel(Model) {
  patch(Model.prototype, "_initValues", (instance, initialize, args) => {
    const scope = current();
    if (scope) builtIn.set(instance, scope.id);
    return initialize(...args);
  });
  patch(Model.prototype, "save", (instance, save, args) => {
    const scope = current();
    if (scope && builtIn.get(instance) !== scope.id) {
      scope.obstacleToRetry = "it has saved a Sequelize instance from before the block; load or build that inside";
    }
    return save(...args);
  });
}

module.exports = { instrumentLibraries };

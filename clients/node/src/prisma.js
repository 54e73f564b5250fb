// Prisma. It sends all the batches of one tick from the first caller's context, and its adapters use their own drivers.
const { notCovered } = require("./coverage.js");
const { carry, current } = require("./scope.js");
const { observe, tag, verify } = require("./tagging.js");

/** @type {WeakSet<object>} */
const instrumented = new WeakSet();
/** Prisma was loaded too early to be patched, and no client has been passed to `instrumentPrisma`. */
let isMissed = false;

/** @param {any} client a `PrismaClient` that has not connected yet */
function instrumentPrisma(client) {
  const loader = client?._requestHandler?.dataloader;
  if (typeof loader?.options?.batchBy !== "function") throw new TypeError("pass a PrismaClient of Prisma 7");
  const factory = client._engineConfig.adapter;
  if (!factory) throw new TypeError("Prisma's built-in engine is not covered; give the client a driver adapter");
  isMissed = false;
  if (instrumented.has(loader)) return client;
  instrumented.add(loader);
  keepContexts(loader);
  // The statements of that adapter pass the driver `pg`.
  if (factory.adapterName !== "@prisma/adapter-pg" && !instrumented.has(factory)) {
    instrumented.add(factory);
    const connect = factory.connect.bind(factory);
    factory.connect = async () => tagAdapter(await connect());
  }
  return client;
}

/**
 * Runs each request in its caller's transaction, and batches only requests of the same transaction.
 * @param {any} loader
 */
function keepContexts(loader) {
  /** @type {WeakMap<object, (work: () => unknown) => unknown>} */
  const contexts = new WeakMap();
  const { batchBy, batchLoader, singleLoader } = loader.options;
  const within = (/** @type {object} */ request, /** @type {() => unknown} */ work) => contexts.get(request)?.(work);
  Object.assign(loader.options, {
    // The loader calls this at once, in the caller's context.
    batchBy(/** @type {object} */ request) {
      contexts.set(
        request,
        carry((work) => work()),
      );
      const key = batchBy(request);
      return key && `${current()?.id} ${key}`;
    },
    singleLoader: (/** @type {object} */ request) => within(request, () => singleLoader(request)),
    batchLoader: (/** @type {[object]} */ requests) => within(requests[0], () => batchLoader(requests)),
  });
}

/** @param {any} adapter */
function tagAdapter(adapter) {
  const queryRaw = adapter.queryRaw.bind(adapter);
  /** @param {any} target the adapter, or one of its transactions */
  function tagStatements(target) {
    // A transaction has the only connection that it can be sure to get.
    const probe = target === adapter ? queryRaw : target.queryRaw.bind(target);
    for (const name of ["queryRaw", "executeRaw"]) {
      const send = target[name].bind(target);
      target[name] = async (/** @type {{ sql: string }} */ query) => {
        const scope = current();
        if (!scope) return send(query);
        await verify(scope, adapter, (sql) => probe({ sql, args: [], argTypes: [] }));
        try {
          return await send({ ...query, sql: tag(scope, query.sql) });
        } catch (error) {
          observe(scope, error);
          throw error;
        }
      };
    }
    return target;
  }
  const start = adapter.startTransaction.bind(adapter);
  adapter.startTransaction = async (/** @type {unknown[]} */ ...args) => tagStatements(await start(...args));
  return tagStatements(adapter);
}

/**
 * Instruments the clients of a CommonJS runtime as they are made.
 * @type {import("./modules.js").Hook}
 */
function patchPrismaRuntime(runtime, wasLoadedBefore) {
  const getPrismaClient = runtime.exports?.getPrismaClient;
  if (typeof getPrismaClient !== "function") return;
  isMissed ||= wasLoadedBefore;
  runtime.exports = {
    ...runtime.exports,
    getPrismaClient: (/** @type {unknown} */ config) =>
      class PrismaClient extends getPrismaClient(config) {
        constructor(/** @type {unknown[]} */ ...args) {
          super(...args);
          try {
            instrumentPrisma(this);
          } catch {
            // The client still works outside global transactions. The first of those reports this.
            isMissed = true;
          }
        }
      },
  };
}

/**
 * Returns an error in strict mode if Prisma is loaded but not instrumented.
 * @param {import("./scope.js").Scope} scope
 */
function checkPrisma(scope) {
  const message =
    "Prisma is not covered by global transactions: use a driver adapter, and call instrumentPrisma(client)";
  return isMissed ? notCovered(scope, message) : undefined;
}

module.exports = { checkPrisma, instrumentPrisma, patchPrismaRuntime };

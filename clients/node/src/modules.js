// Finds the application's CommonJS modules as they are loaded, so that every copy of a library is instrumented.
const { readFileSync } = require("node:fs");
const Module = require("node:module");

/** @typedef {(module: NodeJS.Module, wasLoadedBefore: boolean) => void} Hook */

const IN_PACKAGE = /^(.*\/node_modules\/(?:@[^/]+\/)?[^/]+)(\/.*)$/;

/** @type {Map<string, string>} The packages' names, by their folders. */
const names = new Map();
/** @type {[RegExp, Hook][]} */
const hooks = [];

/**
 * Runs the hook for each file whose path matches, be it loaded already or later.
 * @param {RegExp} path
 * @param {Hook} hook
 */
function onLoad(path, hook) {
  if (hooks.length === 0) watchLoads();
  hooks.push([path, hook]);
  for (const module of Object.values(require.cache)) {
    if (module?.loaded && path.test(pathOf(module))) hook(module, true);
  }
}

function watchLoads() {
  /** @type {any} */
  const prototype = Module.prototype;
  const { load } = prototype;
  prototype.load = function (/** @type {unknown[]} */ ...args) {
    const result = load.apply(this, args);
    const loaded = pathOf(this);
    for (const [path, hook] of hooks) if (path.test(loaded)) hook(this, false);
    return result;
  };
}

/**
 * The package's name and the path within it, as in `pg/lib/client.js`. For a file outside `node_modules`, its whole path.
 * @param {NodeJS.Module} module
 */
function pathOf(module) {
  const file = String(module.filename).replaceAll("\\", "/");
  const [, folder, within] = IN_PACKAGE.exec(file) ?? [];
  return folder ? `${nameOf(folder)}${within}` : file;
}

/**
 * A package that is installed under an alias keeps its own name in its manifest.
 * @param {string} folder
 */
function nameOf(folder) {
  let name = names.get(folder);
  try {
    name ??= String(JSON.parse(readFileSync(`${folder}/package.json`, "utf8")).name);
  } catch {
    // Generated code may have no manifest.
    name = folder;
  }
  names.set(folder, name);
  return name;
}

module.exports = { onLoad };

// The settings of the whole process.

const settings = { strict: true, deferCommitHooks: true };

/** @param {Partial<typeof settings>} options */
function configure({ strict = settings.strict, deferCommitHooks = settings.deferCommitHooks, ...unknown }) {
  if (Object.keys(unknown).length > 0) throw new TypeError(`unknown option: ${Object.keys(unknown)}`);
  if (typeof strict !== "boolean") throw new TypeError("strict must be true or false");
  if (typeof deferCommitHooks !== "boolean") throw new TypeError("deferCommitHooks must be true or false");
  Object.assign(settings, { strict, deferCommitHooks });
}

module.exports = { configure, settings };

// One CommonJS module serves `import` too, so that both share the current transaction.
const { AtoneError, NotAtoneError, OutcomeUnknownError, RolledBackError } = require("./errors.js");
const { instrumentFetch } = require("./fetch.js");
const { instrumentMysql2 } = require("./mysql2.js");
const { instrumentPg } = require("./pg.js");
const { carry, detached, forward, isActive, onCommit } = require("./scope.js");
const { Atone } = require("./transaction.js");

module.exports = {
  Atone,
  AtoneError,
  NotAtoneError,
  OutcomeUnknownError,
  RolledBackError,
  carry,
  detached,
  forward,
  instrumentFetch,
  instrumentMysql2,
  instrumentPg,
  isActive,
  onCommit,
};

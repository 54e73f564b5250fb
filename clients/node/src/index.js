// One CommonJS module serves `import` too, so that both share the current transaction.
const { AtoneError, NotAtoneError, OutcomeUnknownError, RolledBackError } = require("./errors.js");
const { instrumentHttp } = require("./http.js");
const { instrumentMysql2 } = require("./mysql2.js");
const { instrumentPg } = require("./pg.js");
const { instrumentPostgresJs } = require("./postgres.js");
const { instrumentPrisma } = require("./prisma.js");
const { carry, currentXid: current, detached, forward, isActive, onCommit } = require("./scope.js");
const { configure } = require("./settings.js");
const { Atone } = require("./transaction.js");

const instrumentFetch = instrumentHttp;

module.exports = {
  Atone,
  AtoneError,
  NotAtoneError,
  OutcomeUnknownError,
  RolledBackError,
  carry,
  configure,
  current,
  detached,
  forward,
  instrumentFetch,
  instrumentHttp,
  instrumentMysql2,
  instrumentPg,
  instrumentPostgresJs,
  instrumentPrisma,
  isActive,
  onCommit,
};

// Reaches its end with an open transaction. Its pool of one stays open, but lets the process exit.
const { Atone, current } = require("atone-client");
const mysql = require("mysql2/promise");
const pg = require("pg");

const url = `${process.env.FAMILY}://app:app-password@127.0.0.1:${process.env.PROXY_PORT}/shop`;

function createPool() {
  if (process.env.FAMILY === "postgres") return new pg.Pool({ connectionString: url, max: 1, allowExitOnIdle: true });
  return mysql
    .createPool({ uri: `${url}?allowPublicKeyRetrieval=true`, connectionLimit: 1 })
    .on("acquire", (connection) => connection.stream.ref())
    .on("release", (connection) => connection.stream.unref());
}

new Atone(createPool()).transaction({ timeoutMs: 600_000 }, () => {
  console.log(`began ${process.pid} ${current()}`);
  return new Promise(() => {});
});

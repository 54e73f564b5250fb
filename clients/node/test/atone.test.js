const assert = require("node:assert/strict");
const { EventEmitter, once } = require("node:events");
const { readFileSync } = require("node:fs");
const { createServer } = require("node:http");
const { test } = require("node:test");
const { setImmediate: tick, setTimeout: sleep } = require("node:timers/promises");
const {
  Atone,
  NotAtoneError,
  RolledBackError,
  configure,
  instrumentHttp,
  instrumentPg,
  onCommit,
} = require("atone-client");
const { READ_FUNCTIONS, kindOf, tagged } = require("../src/sql.js");

const XID = "01ARZ3NDEKTSV4RRFFQ69G5FAV";

/** A driver like `pg` that records its statements. `errors` has the SQLSTATE for each that starts with a key. */
function setUp(errors = {}, options = {}) {
  const sent = [];
  async function query(config) {
    const text = (config.text ?? config).replace(tagged("", XID), " @").replace(/^SELECT atone_(\w+).*/, "$1");
    sent.push(text);
    await tick();
    const code = errors[text.split(" ")[0]]?.shift();
    if (code) throw Object.assign(new Error(text), { code });
    return { rows: [[text === "rollback" ? "rolled_back" : XID]] };
  }
  const [Client, Pool] = [class {}, class {}].map((type) => {
    Object.assign(type.prototype, { query, connect() {} });
    return type;
  });
  instrumentPg({ Client, Pool });
  return { sent, client: new Client(), atone: new Atone({ query }, options) };
}

test("the loss of an idle connection does not end the process", () => {
  const pool = Object.assign(new EventEmitter(), { query() {} });
  const lose = () => pool.emit("error", new Error("the proxy is shutting down"));
  assert.throws(lose);
  new Atone(pool);
  assert.doesNotThrow(lose);
});

test("statements are classified and tagged", () => {
  for (const line of readFileSync(`${__dirname}/../../statements.tsv`, "utf8").trim().split("\n").slice(1)) {
    const [kind, text, withTag] = line.replace("\\n@", "\n/*atone_xid='X'*/").replaceAll("\\n", "\n").split("\t");
    assert.deepEqual([kindOf(text), tagged(text, "X")], [kind, withTag]);
  }
});

test("a local transaction joins once, and is tagged where it may have ended", async () => {
  const { sent, client, atone } = setUp({ FAIL: ["23505"] });
  let later;
  await atone.transaction("test", async () => {
    for (const text of ["BEGIN", "A"]) await client.query(text);
    await Promise.allSettled([client.query("FAIL"), client.query("B")]);
    for (const text of ["C", "COMMIT", "D"]) await client.query(text);
    later = tick().then(() => client.query("E"));
  });
  await later;
  assert.deepEqual(sent, ["create", "xid", "BEGIN @", "A", "FAIL", "B @", "C @", "COMMIT", "D @", "commit", "E"]);
});

test("nothing is sent to a database that is not Atone", async () => {
  const { sent, client, atone } = setUp({ xid: ["42883"] });
  const work = () => Promise.all([client.query("A"), client.query("B")]);
  await assert.rejects(atone.transaction("test", work), NotAtoneError);
  assert.deepEqual(sent, ["create", "xid", "rollback"]);
});

test("only a conflict is retried", async () => {
  const { sent, client, atone } = setUp({ A: ["40P01", "23505"] });
  await assert.rejects(
    atone.transaction({ retries: 5 }, () => client.query("A")),
    { code: "23505" },
  );
  assert.deepEqual(sent, ["create", "xid", "A @", "rollback", "create", "A @", "rollback"]);
});

test("a commit that fails for an undone read is retried", async () => {
  const { sent, atone } = setUp({ commit: ["40001"] });
  await atone.transaction({ retries: 1 }, () => {});
  assert.deepEqual(sent, ["create", "commit", "rollback", "create", "commit"]);
});

test("a commit is repeated until it has an answer", async () => {
  const { sent, atone } = setUp({ commit: ["08007", "25006"] });
  await assert.rejects(
    atone.transaction("test", () => onCommit(() => sent.push("action"))),
    RolledBackError,
  );
  assert.deepEqual(sent, ["create", "commit", "commit", "rollback"]);
});

test("a call that is still under way prevents the commit", async () => {
  const server = createServer(() => {}).listen(0, "127.0.0.1");
  await once(server, "listening");
  instrumentHttp(["127.0.0.1"]);
  const { sent, atone } = setUp();
  const work = async () => {
    fetch(`http://127.0.0.1:${server.address().port}`, { method: "POST" }).catch(() => {});
    await once(server, "request");
  };
  await assert.rejects(atone.transaction("test", work), /got no answer/);
  server.close().closeAllConnections();
  assert.deepEqual(sent, ["create", "rollback"]);
});

test("a call without an acknowledgement prevents the commit, unless strict mode is turned off", async (context) => {
  const server = createServer((_, response) => response.end()).listen(0, "127.0.0.1");
  context.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  instrumentHttp(["127.0.0.1"]);
  const { sent, atone } = setUp();
  const work = () => fetch(`http://127.0.0.1:${server.address().port}`, { method: "POST" });
  await assert.rejects(atone.transaction("test", work), /make it a participant/);

  context.after(() => configure({ strict: true }));
  configure({ strict: false });
  await atone.transaction("test", work);
  assert.deepEqual(sent, ["create", "rollback", "create", "commit"]);
});

test("a transaction waits for its turn, but not beyond its timeout", async () => {
  const { sent, atone } = setUp({}, { maxConcurrency: 1 });
  const first = atone.transaction("test", () => sleep(100));
  const [hasty, patient] = [1, 60_000].map((timeoutMs) => atone.transaction({ timeoutMs }, () => {}));
  await assert.rejects(hasty, /did not get its turn/);
  await Promise.all([first, patient]);
  assert.deepEqual(sent, ["create", "commit", "create", "commit"]);
});

test("wrong options are errors", async () => {
  await assert.rejects(
    setUp().atone.transaction({ timeout: 30 }, () => {}),
    /unknown option: timeout/,
  );
  assert.throws(() => instrumentHttp(["http://stock"]), TypeError);
});

test("import and require give the same module", async () => {
  assert.equal((await import("atone-client")).Atone, Atone);
});

test("the read functions are those of all packages", () => {
  assert.deepEqual(
    [...READ_FUNCTIONS],
    readFileSync(`${__dirname}/../../read-functions.txt`, "utf8").trim().split(/\s/),
  );
});

test("uploads are compared without their boundary", async (context) => {
  let calls = 0;
  const answer = (response) =>
    (calls++ % 2 ? response.writeHead(200, { "Atone-Joined": "true" }) : response.writeHead(503)).end();
  const server = createServer((request, response) => request.resume().on("end", () => answer(response))).listen(
    0,
    "127.0.0.1",
  );
  context.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  instrumentHttp(["127.0.0.1"]);
  const upload = (...texts) =>
    setUp().atone.transaction("test", async () => {
      for (const text of texts) {
        const body = new FormData();
        body.set("file", new Blob([text]));
        await fetch(`http://127.0.0.1:${server.address().port}`, { method: "POST", body });
      }
    });
  await upload("a", "a");
  await assert.rejects(upload("a", "b"), /got no answer/);
});

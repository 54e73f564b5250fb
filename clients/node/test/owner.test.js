const assert = require("node:assert/strict");
const { EventEmitter } = require("node:events");
const { Socket } = require("node:net");
const { test } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { Atone } = require("atone-client");

const XID = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
const failure = (code) => Object.assign(new Error("planned"), { code });

/** A pool like that of `pg`. It records the options of each begin, and the announcements. */
function createPool(faults = {}) {
  const pool = { options: {}, begins: [], announced: [], closed: 0, ...faults };
  pool.query = async (text, values) => {
    if (text.includes("atone_create")) pool.begins.push(values[2]);
    if (pool.refusesBegin) throw failure("55000");
    return { rows: [[XID]] };
  };
  pool.Client = class extends EventEmitter {
    connection = { stream: new Socket() };
    async connect() {}
    async query(text) {
      if (pool.isSilent) await new Promise(() => {});
      if (pool.announcementError) throw failure(pool.announcementError);
      pool.announced.push(text.split("'")[1]);
    }
    async end() {
      pool.closed++;
    }
  };
  return pool;
}

const block = (pool, options) => new Atone(pool, options).transaction("test", () => {});

async function waitUntil(condition) {
  const deadline = performance.now() + 30_000;
  while (!condition()) {
    assert.ok(performance.now() < deadline);
    await sleep(10);
  }
}

test("a pool's owner is named while it has a connection, and ends with the pool", async () => {
  const pool = createPool();
  await block(pool);
  assert.match(pool.announced[0], /^\d+@[\w.-]+:[0-9a-f]{16}$/);
  pool.announcementError = "ECONNRESET";
  await waitUntil(() => pool.closed === 1);
  await block(pool);
  pool.announcementError = undefined;
  await waitUntil(() => pool.announced.length > 1);
  await block(pool);
  const owned = `strict,owner=${pool.announced[0]}`;
  assert.deepEqual(pool.begins, [owned, "strict", owned]);
  pool.ending = true;
  await waitUntil(() => pool.closed === 2);
});

test("a block runs without an owner if none can be announced", async () => {
  for (const fault of [{ announcementError: "ECONNRESET" }, { isSilent: true }, { options: undefined }]) {
    const pool = createPool(fault);
    await block(pool);
    assert.deepEqual(pool.begins, ["strict"]);
  }
});

test("a refused begin is not repeated without its owner", async () => {
  const pool = createPool({ refusesBegin: true });
  await assert.rejects(block(pool), { code: "55000" });
  assert.deepEqual(pool.begins, [`strict,owner=${pool.announced[0]}`]);
});

test("ownership can be turned off", async () => {
  const pool = createPool();
  await block(pool, { ownership: false });
  assert.deepEqual(pool.begins, ["strict"]);
  assert.deepEqual(pool.announced, []);
  assert.throws(() => new Atone(pool, { ownership: "false" }), TypeError);
});

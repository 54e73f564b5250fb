// A ticket shop in node-postgres.
import { createServer } from "node:http";
import { Atone, instrumentPg } from "atone-client";
import pg from "pg";

const connectionString = `postgres://app:app-password@127.0.0.1:${process.env.POSTGRES_PORT ?? 15432}/shop`;
const createPool = () => new pg.Pool({ connectionString, max: 4 }).on("error", console.error);
instrumentPg(pg);
const atone = new Atone(createPool());
const pool = createPool();

/** @typedef {(parameters: URLSearchParams) => Promise<[number, string]>} Route */

/** @type {Route} */
async function book(parameters) {
  const seat = parameters.get("seat");
  const taken = await pool.query("UPDATE seat SET taken = true WHERE id = $1 AND NOT taken", [seat]);
  if (taken.rowCount === 0) return [409, "the seat is taken"];
  await pool.query("INSERT INTO ticket (seat) VALUES ($1)", [seat]);
  return parameters.get("card") === "declined" ? [402, "the card was declined"] : [201, "booked"];
}

/** @type {Route} */
async function visit(parameters) {
  await pool.query("INSERT INTO visit (seat) VALUES ($1)", [parameters.get("seat")]);
  return [201, ""];
}

const routes = new Map([
  ["POST /bookings", book],
  ["POST /visits", visit],
]);

/** @type {import("node:http").RequestListener} */
async function respond(request, response) {
  try {
    const url = new URL(request.url ?? "/", "http://localhost");
    const route = routes.get(`${request.method} ${url.pathname}`);
    const [status, text] = route ? await route(url.searchParams) : [404, "not found"];
    response.writeHead(status).end(text);
  } catch (error) {
    response.writeHead(500).end(String(error));
  }
}

const server = createServer((request, response) => {
  atone.participant(request, response, () => respond(request, response));
});
server.listen(Number(process.env.PORT ?? 3000), "127.0.0.1");

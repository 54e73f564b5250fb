// A ticket shop in node-postgres.
import { createServer } from "node:http";
import pg from "pg";
import { currentXid, query } from "./atone.js";

const connectionString = `postgres://app:app-password@127.0.0.1:${process.env.POSTGRES_PORT ?? 15432}/shop`;
const pool = new pg.Pool({ connectionString, max: 4 });
pool.on("error", console.error);

/** @typedef {(parameters: URLSearchParams) => Promise<[number, string]>} Route */

/** @type {Route} */
async function book(parameters) {
  const seat = parameters.get("seat");
  const taken = await query(pool, "UPDATE seat SET taken = true WHERE id = $1 AND NOT taken", [seat]);
  if (taken.rowCount === 0) return [409, "the seat is taken"];
  await query(pool, "INSERT INTO ticket (seat) VALUES ($1)", [seat]);
  return parameters.get("card") === "declined" ? [402, "the card was declined"] : [201, "booked"];
}

/** @type {Route} */
async function visit(parameters) {
  await query(pool, "INSERT INTO visit (seat) VALUES ($1)", [parameters.get("seat")]);
  return [201, ""];
}

const routes = new Map([
  ["POST /bookings", book],
  ["POST /visits", visit],
]);

createServer(async (request, response) => {
  try {
    const url = new URL(request.url ?? "/", "http://localhost");
    const route = routes.get(`${request.method} ${url.pathname}`);
    const xid = (request.headers["atone-xid"] ?? request.headers.tx_xid)?.toString();
    const [status, text] = route ? await currentXid.run(xid, route, url.searchParams) : [404, "not found"];
    response.writeHead(status).end(text);
  } catch (error) {
    response.writeHead(500).end(String(error));
  }
}).listen(Number(process.env.PORT ?? 3000), "127.0.0.1");

import type { IncomingMessage, ServerResponse } from "node:http";

export interface TransactionOptions {
  /** The name that operators see. */
  name?: string;
  /** At most 600,000. The default is 60,000. */
  timeoutMs?: number;
  /** How often the work runs again after a deadlock or a lock timeout. The default is 0. */
  retries?: number;
}

export interface Options {
  /** The most global transactions that run at once. Keep it below the smallest pool that they use. */
  maxConcurrency?: number;
  /** Whether Atone rolls back the open transactions of this process when it ends. The default is true. */
  ownership?: boolean;
}

/** A pool of `pg`, `mysql2` or `mysql2/promise`. */
export interface Pool {
  query(sql: string, values: string[]): unknown;
}

type Next = (error?: unknown) => void;

/** Begins, joins and decides global transactions. */
export class Atone {
  /**
   * @param pool leads to the proxy, and serves to begin and decide. Use a pool of its own: sessions that wait for a
   * transaction's locks may hold all of the application's.
   */
  constructor(pool: Pool, options?: Options);

  /**
   * Runs the work in the transaction of an xid that has come over any transport. If it rejects after it has written,
   * that transaction is rolled back. Use it only for callers that you trust.
   */
  join<T>(xid: string, work: () => T | Promise<T>): Promise<T>;

  /**
   * Runs the work in the current global transaction, or else in a new one. That commits when the work resolves, and
   * rolls back when it rejects. A commit that fails rejects with {@link RolledBackError} or {@link OutcomeUnknownError}.
   */
  transaction<T>(options: string | TransactionOptions, work: () => T | Promise<T>): Promise<T>;

  /**
   * Middleware for Express and `node:http` that joins the transaction of a request's header. Use it only for callers
   * that you trust, and never at a public edge.
   */
  readonly participant: (request: IncomingMessage, response: ServerResponse, next: Next) => void;

  /** Error middleware for Express. Put it before a handler that answers an error with a status below 500. */
  readonly errors: (error: unknown, request: IncomingMessage, response: ServerResponse, next: Next) => void;

  /** A plugin for Fastify that does the work of both. */
  readonly fastify: (instance: object, options: object, done: () => void) => void;
}

/** Puts the statements of all clients and pools of the module `pg` into their global transaction. */
export function instrumentPg(pg: { Client: unknown; Pool: unknown }): void;

/** Does the same for the module `mysql2`, and thereby for `mysql2/promise`. */
export function instrumentMysql2(mysql2: object): void;

/** Does the same for a `PrismaClient` with a driver adapter, before its first query. It returns the client. */
export function instrumentPrisma<T extends object>(client: T): T;

/** Does the same for the copy of postgres.js that has made `sql`. The copy in `node_modules` needs no call. */
export function instrumentPostgresJs(sql: unknown): void;

/**
 * Makes `fetch` and `node:http`, and so axios and got, send the xid to these hosts: `host`, `host:port` or `*.domain`.
 * Each redirect is judged by itself.
 */
export function instrumentHttp(forwardTo: readonly string[]): void;

/** Another name of {@link instrumentHttp}. */
export function instrumentFetch(forwardTo: readonly string[]): void;

export interface Settings {
  /** Whether work that may not be covered makes its transaction fail. The default is true. False only warns. */
  strict?: boolean;
  /** Whether Sequelize's `afterCommit` waits for the global commit. The default is true. */
  deferCommitHooks?: boolean;
}

/** Changes the settings that are given. */
export function configure(options: Settings): void;

/** The xid of this code's global transaction. Whoever knows it can decide the transaction. */
export function current(): string | undefined;

/** Whether this code runs in a global transaction. */
export function isActive(): boolean;

/** Runs the work outside the global transaction. It needs a local transaction of its own. */
export function detached<T>(work: () => T): T;

/** Makes a callback run in the current transaction wherever it is called from, as long as this block lasts. */
export function carry<A extends unknown[], T>(callback: (...args: A) => T): (...args: A) => T;

/** The xid, for a call to another service. Whoever knows it can decide the transaction. */
export function forward(): string | undefined;

/** Runs the action after the global commit, or at once outside a transaction. */
export function onCommit(action: () => unknown): void;

/** A global transaction could not be begun, joined or committed. */
export class AtoneError extends Error {}

/** The commit was refused, and the transaction's writes are undone. */
export class RolledBackError extends AtoneError {}

/** The commit got no answer. The transaction has either committed whole, or is undone whole. */
export class OutcomeUnknownError extends AtoneError {
  /** For `atone tx show`, or for another `atone_commit`. */
  readonly xid: string;
}

/** A connection that does not lead to the Atone proxy was used in a global transaction. */
export class NotAtoneError extends AtoneError {}

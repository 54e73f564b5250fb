// What the programs of the mode `loads` share. See ../README.md for the arguments and the steps.

import { createInterface } from "node:readline";

const [, familyName, port, user, password, schemaName] = process.argv.slice(2);
export const family = familyName;
export const schema = schemaName;
export const isPostgres = family === "postgres";

/** The connection's options for `pg`, `mysql2` and `mariadb`. */
export const account = {
  host: "127.0.0.1",
  port: Number(port),
  user,
  password,
  database: isPostgres ? "shop" : schema,
};
export const searchPath = { options: `-c search_path=${schema}` };

/** The notes of the objects, and of those that were loaded with them. */
function notesOf(loaded) {
  const notes = JSON.stringify(loaded).match(/[\w-]*note-[\w-]+/g) ?? [];
  return [...new Set(notes)].sort().join(" ");
}

export function receiptFor(loaded) {
  return { id: 901, note: `${notesOf(loaded)}!` };
}

export function edited(books) {
  for (const book of books) {
    book.note += "!";
  }
  return books;
}

/** The server's error code. Each ORM wraps the driver's error in its own way. */
function codeOf(error) {
  const inner = error.original ?? error.driverError ?? error.meta?.driverAdapterError ?? error.cause;
  return inner ? codeOf(inner) : (error.originalCode ?? error.errno ?? error.code);
}

/** Runs the steps that arrive on the standard input. `transaction` runs a function in a local transaction. */
export async function serve({ transaction, loads, writes }) {
  console.log([...Object.keys(loads), ...Object.keys(writes), "ready"].join("\n"));
  const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  async function nextStep() {
    const line = await lines.next();
    return line.done ? process.exit() : line.value;
  }

  let loaded = [];
  for (;;) {
    const first = await nextStep();
    try {
      await transaction(async (tx) => {
        for (let step = first; step !== "commit"; step = await nextStep()) {
          if (step in loads) {
            loaded = await loads[step](tx);
          } else {
            await writes[step](tx, loaded);
          }
          console.log("ok", notesOf(loaded));
        }
      });
      console.log("ok");
    } catch (error) {
      console.log("failed", String(codeOf(error)), JSON.stringify(`${error} ${error.cause ?? ""}`));
    }
  }
}

import { carry } from "atone-client";
import PQueue from "p-queue";

const queue = new PQueue({ concurrency: 2 });

// Each job runs in the transaction of the code that has added it, or in none.
export const enqueue = (job) => queue.add(carry(job));

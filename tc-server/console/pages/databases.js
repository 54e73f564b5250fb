// The databases that proxies serve, with their primaries.
import { get } from "../api.js";
import { badge, el, table, warning } from "../dom.js";
import { lossLink } from "./losses.js";

/** @param {string[]} texts */
const lines = (texts) => texts.map((text) => el("div", {}, text));

/** @type {import("../dom.js").Column[]} */
const COLUMNS = [
  ["Database", (database) => database.resource],
  ["State", (database) => badge(database.state)],
  ["Primary", ({ addresses, primary }) => [...lines(addresses), el("small", {}, primary)], "text"],
  ["Proxies", (database) => lines(database.proxies)],
  ["Lost commits", (database) => [...database.open_losses].map((loss) => el("div", {}, lossLink(loss)))],
];

/** @returns {import("../dom.js").Page} */
export default function databases() {
  async function load() {
    const [page, health] = await Promise.all([get("resources"), get("health")]);
    const refused = [...(health.refused_servers ?? [])].map((server) => warning(`${server.proxy}: ${server.reason}`));
    return [refused, el("section", {}, table(page.databases, COLUMNS, "No proxy has announced a database."))];
  }
  return { title: "Databases", load };
}

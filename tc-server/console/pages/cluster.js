// The coordinator's nodes and the connected proxies and Seata clients.
import { get } from "../api.js";
import { badge, section, table, warning } from "../dom.js";

/** @type {import("../dom.js").Column[]} */
const NODE = [
  ["Node", (node) => node.node],
  ["Role", (node) => (node.leads ? "leader" : node.role)],
  ["State", (node) => badge(node.state)],
  ["Address", (node) => node.address],
  ["HTTP", (node) => node.http],
  ["Release", (node) => node.release],
  ["Applied", (node) => node.applied, "number"],
  ["Behind", (node) => node.behind, "number"],
];

/** @type {import("../dom.js").Column[]} */
const PROXY = [
  ["Proxy", (proxy) => proxy.name],
  ["Databases", (proxy) => proxy.resources.join(", "), "text"],
  ["Tenant", (proxy) => proxy.tenant],
  ["Protocol", (proxy) => proxy.protocol, "number"],
  ["Phase-two tasks", (proxy) => proxy.tasks, "number"],
];

/** @type {import("../dom.js").Column[]} */
const SEATA_CLIENT = [
  ["Application", (client) => client.application],
  ["Address", (client) => client.address],
  ["Node", (client) => client.node],
  ["Role", (client) => client.role.toUpperCase()],
  ["Release", (client) => client.version],
  ["Resources", (client) => client.resources.join(", "), "text"],
];

/** @returns {import("../dom.js").Page} */
export default function cluster() {
  async function load() {
    const [{ leader, nodes }, { proxies, proxies_unknown }, { clients }] = await Promise.all([
      get("cluster"),
      get("health"),
      get("seata/clients"),
    ]);
    return [
      leader === null && warning("The cluster has no leader."),
      section("Nodes", table(nodes, NODE, "None.")),
      section(
        "Proxies",
        table(proxies, PROXY, proxies_unknown ? `Unknown: ${proxies_unknown}.` : "None is connected."),
      ),
      clients.length > 0 && section("Seata clients", table(clients, SEATA_CLIENT, "")),
    ];
  }
  return { title: "Cluster", load };
}

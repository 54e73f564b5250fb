// The coordinator's nodes and the connected proxies.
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

/** @returns {import("../dom.js").Page} */
export default function cluster() {
  async function load() {
    const [{ leader, nodes }, { proxies, proxies_unknown }] = await Promise.all([get("cluster"), get("health")]);
    return [
      leader === null && warning("The cluster has no leader."),
      section("Nodes", table(nodes, NODE, "None.")),
      section(
        "Proxies",
        table(proxies, PROXY, proxies_unknown ? `Unknown: ${proxies_unknown}.` : "None is connected."),
      ),
    ];
  }
  return { title: "Cluster", load };
}

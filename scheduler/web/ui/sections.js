// Navigation sections: path, shortcut key after `g`, SVG icon path, and visibility.

import { canViewCluster, hasRole } from "./caller.js";
import { Audit } from "./pages/audit.js";
import { Batch } from "./pages/batch.js";
import { Batches } from "./pages/batches.js";
import { Connections } from "./pages/connections.js";
import { Job } from "./pages/job.js";
import { Jobs } from "./pages/jobs.js";
import { Lineage } from "./pages/lineage.js";
import { Nodes } from "./pages/nodes.js";
import { Notifications } from "./pages/notifications.js";
import { Overview } from "./pages/overview.js";
import { Run } from "./pages/run.js";
import { Runs } from "./pages/runs.js";
import { Search } from "./pages/search.js";
import { Secrets } from "./pages/secrets.js";
import { Semaphores } from "./pages/semaphores.js";
import { Servers } from "./pages/servers.js";
import { Service } from "./pages/service.js";
import { Services } from "./pages/services.js";
import { Tenants } from "./pages/tenants.js";
import { Tokens } from "./pages/tokens.js";
import { Variables } from "./pages/variables.js";

const isAdmin = (caller) => hasRole(caller, "admin");

/** @type {Record<string, { name: string, title: string, key: string, page: Function, icon: string, isVisible?: Function }[]>} */
const GROUPS = {
  Workloads: [
    { name: "", title: "Overview", key: "o", page: Overview, icon: "M3 14V8M8 14V2M13 14V5" },
    { name: "jobs", title: "Jobs", key: "j", page: Jobs, icon: "M2 4h12v10H2zM2 7h12M5 2v2M11 2v2" },
    { name: "runs", title: "Runs", key: "r", page: Runs, icon: "M4 2l10 6-10 6z" },
    { name: "services", title: "Services", key: "v", page: Services, icon: "M1 8h3l2-5 4 10 2-5h3" },
    { name: "batches", title: "Batches", key: "b", page: Batches, icon: "M2 6h9v8H2zM5 6V3h9v8h-3" },
  ],
  Observe: [
    { name: "lineage", title: "Lineage", key: "l", page: Lineage, icon: "M2 2h6v4H2zM8 10h6v4H8zM5 6v6h3" },
    { name: "search", title: "Search", key: "f", page: Search, icon: "M7 2a5 5 0 1 0 .1 0M11 11l3 3" },
    { name: "notifications", title: "Notifications", key: "m", page: Notifications, icon: "M2 3h12v10H2zM2 4l6 5 6-5" },
  ],
  Configure: [
    {
      name: "connections",
      title: "Connections",
      key: "c",
      page: Connections,
      icon: "M6 2v3M10 2v3M4 5h8v2a4 4 0 0 1-8 0zM8 11v3",
    },
    { name: "variables", title: "Variables", key: "e", page: Variables, icon: "M5 2H3v12h2M11 2h2v12h-2M6 6l4 4M10 6l-4 4" },
    { name: "secrets", title: "Secrets", key: "x", page: Secrets, icon: "M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2" },
    { name: "semaphores", title: "Semaphores", key: "p", page: Semaphores, icon: "M5 1h6v14H5zM8 4v1M8 8v1M8 11v1" },
  ],
  Cluster: [
    {
      name: "nodes",
      title: "Nodes",
      key: "n",
      page: Nodes,
      isVisible: canViewCluster,
      icon: "M2 2h4v4H2zM10 2h4v4h-4zM2 10h4v4H2zM10 10h4v4h-4z",
    },
    { name: "tenants", title: "Tenants", key: "t", page: Tenants, icon: "M8 2a6 6 0 1 0 .1 0M8 2v6l5 3" },
    {
      name: "servers",
      title: "Servers",
      key: "s",
      page: Servers,
      isVisible: canViewCluster,
      icon: "M2 2h12v12H2zM2 8h12M5 5h1M5 11h1",
    },
  ],
  Access: [
    {
      name: "tokens",
      title: "Tokens",
      key: "y",
      page: Tokens,
      isVisible: isAdmin,
      icon: "M5 8a3 3 0 1 0 .1 0M7 9l6-7M11 5l2 2",
    },
    { name: "audit", title: "Audit", key: "a", page: Audit, isVisible: isAdmin, icon: "M3 2h10v12H3zM6 6h4M6 10h4" },
  ],
};

export const SECTIONS = Object.entries(GROUPS).flatMap(([group, sections]) =>
  sections.map((section) => ({ ...section, group })),
);

/** Returns the page component for a URL path, if any. */
export function pageAt([name = "", ...rest]) {
  if (name === "jobs" && rest.length === 2) return Job;
  if (name === "services" && rest.length === 2) return Service;
  if (name === "runs" && rest.length === 1) return Run;
  if (name === "batches" && rest.length === 1) return Batch;
  return rest.length ? null : SECTIONS.find((section) => section.name === name)?.page;
}

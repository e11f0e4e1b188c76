// The tenant hierarchy as the rows of a table.

/** Returns the names from a tenant's topmost visible ancestor down to the tenant. */
function ancestry(tenant, byName) {
  const names = [];
  // The list is read page by page, not atomically, so the parent links can form a cycle.
  for (let next = tenant; next && !names.includes(next.name); next = byName.get(next.parent)) names.unshift(next.name);
  return names;
}

/** Returns the tenants whose name contains `filter`, and their ancestors. Children follow their parent. */
export function treeRows(tenants, filter = "") {
  const byName = new Map(tenants.map((tenant) => [tenant.name, tenant]));
  const text = filter.trim().toLowerCase();
  const matches = tenants.filter(({ name }) => name.toLowerCase().includes(text));
  const shown = new Set(matches.flatMap((tenant) => ancestry(tenant, byName)));

  const rows = [...shown].map((name) => {
    const tenant = byName.get(name);
    const names = ancestry(tenant, byName);
    // A space sorts before every character of a name.
    return { ...tenant, depth: names.length - 1, order: names.join(" ") };
  });
  return rows.sort((a, b) => (a.order < b.order ? -1 : 1));
}

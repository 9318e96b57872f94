// Applications on a bad day, as the API reports them.

import type { Api } from "../src/api/client";

const TIERS = { dublin: "cloud", frankfurt: "fog", "store-17": "edge" };
const full = (name: string) => `default/shop/${name}`;

/** `callees` has the services that each one calls, separated by spaces. */
function application(callees: Record<string, string>): Api["ApplicationStatus"] {
  const pairs = Object.entries(callees).flatMap(([from, all]) => (all.match(/\S+/g) ?? []).map((to) => ({ from, to })));
  const names = [...new Set([...Object.keys(callees), ...pairs.map((it) => it.to)])].sort();
  const services = names.map((name, number): Api["Service"] => {
    const all = name === "fraud-detection" ? [] : Object.keys(TIERS);
    const clusters = all.filter((_, index) => name === "frontend" || index === number % 3);
    const ready = name === "payment" ? 0 : clusters.length;
    return { name: full(name), number, clusters, ready, wanted: clusters.length || 1, ports: [], vips: [] };
  });
  const instances = services.flatMap(({ name, clusters, ready }) =>
    clusters.map((cluster, index): Api["Binding"] => ({
      slot: `${name}#${index}`,
      cluster,
      phase: ready ? "ready" : "stopped",
      state: "active",
      epoch: 1,
      generation: 1,
      node: "n1",
      reason: "",
      since_ms: 0,
    })),
  );
  const links = pairs.map(({ from, to }, index): Api["Link"] => {
    const milli_calls_s = 4_000 * (index + 1);
    const median_us = to === "shipping" ? 840_000 : 3_200;
    const responses = {
      milli_calls_s,
      milli_failures_s: to === "ads" ? milli_calls_s / 8 : 0,
      is_failing: to === "ads",
      is_slow: to === "shipping",
      median_us,
      p99_us: 3 * median_us,
    };
    return {
      from: full(from),
      to: full(to),
      responses: ["payment", "fraud-detection"].includes(to) ? null : responses,
    };
  });
  return {
    name: "default/shop",
    generation: 1,
    now_ms: 9_000,
    stale: false,
    warnings: [],
    total: names.length,
    wanted: services.reduce((sum, it) => sum + it.wanted, 0),
    ready: services.reduce((sum, it) => sum + it.ready, 0),
    completed: 0,
    weights: { cost: 1, energy: 1, latency: 1, performance: 1 },
    services,
    conditions: [{ name: full("payment"), code: "not_ready", severity: "fault", message: "", cause: "" }],
    instances,
    links,
    loads: names.map((it) => ({
      service: full(it),
      cpu_percent: 4 * it.length,
      saturation: it === "shipping" ? { code: "cpu", text: "its CPU is used up" } : null,
    })),
    refusals: [
      {
        service: full("payment"),
        milli_packets_s: 2_000,
        reason: { code: "no_backend", text: "no instance is ready" },
      },
    ],
    migrations: [
      {
        slot: full("cart#0"),
        from: "store-17",
        to: "dublin",
        reason: "goal",
        state: "starting",
        source: 1,
        target: 2,
        since_ms: 0,
        state_since_ms: 0,
      },
    ],
    clusters: Object.entries(TIERS).map(([name, tier]) => ({
      name,
      tier,
      state: "ready",
      region: "EU",
      labels: {},
      carbon_g_kwh: 0,
      cpu_milli: 0,
      cpu_price_ueur_h: 0,
      cpu_requested_milli: 0,
      gpus: 0,
      instances: 0,
      memory_bytes: 0,
      memory_requested_bytes: 0,
      nodes: 1,
      ready_nodes: 1,
    })),
  };
}

const SHOP = {
  visitors: "frontend",
  frontend: "productcatalog cart currency recommendation ads checkout",
  checkout: "payment shipping email cart currency fraud-detection",
  recommendation: "productcatalog",
  cart: "redis-cart",
  accounting: "",
};

export const small = application(SHOP);

/** Forty services, with a cycle, a service that calls itself, and long names. */
export const large = application({
  ...SHOP,
  visitors: "frontend mobile-api",
  "mobile-api": "auth search checkout profile reviews",
  backoffice: "auth orders inventory reports",
  auth: "sessions users-db",
  profile: "users-db media",
  reviews: "media moderation",
  search: "search-index productcatalog",
  "search-index": "search-index",
  orders: "orders-db queue inventory shipping",
  inventory: "stock-db orders",
  reports: "warehouse orders-db",
  productcatalog: "catalog-db",
  payment: "ledger",
  email: "smtp",
  queue: "customer-notification-dispatcher-europe customer-notification-dispatcher-america",
  media: "blobs",
  backup: "",
  metrics: "",
});

/** Too deep to run from left to right. */
export const chain = application(
  Object.fromEntries(Array.from({ length: 12 }, (_, it) => [`s${it}`, it < 11 ? `s${it + 1} s12` : "s12"])),
);

// The state of a view lives in its URL.

import { useLocation } from "preact-iso/router";
import type { Api } from "./api/client";
import { serviceOf } from "./text";

type Changes = Record<string, string | number | undefined>;

/** The page of an application or of a service. */
export const pageOf = (name: string) => `/ui/applications/${name.split("/").map(encodeURIComponent).join("/")}`;

export const fleetPageOf = (name: string) => `/ui/fleets/${name.split("/").map(encodeURIComponent).join("/")}`;

/** The page that shows an object. That of a slot has its state and its logs. */
export function linkTo({ kind, name }: Api["ObjectRef"]): string {
  const [text, instance] = [encodeURIComponent(name), name.split("#")[1]];
  if (kind === "fleet") return fleetPageOf(name);
  if (kind === "service") return pageOf(serviceOf(name)) + (instance ? `?view=logs&instance=${instance}` : "");
  return kind === "node" || kind === "volume" ? `/ui/${kind}s?q=${text}` : `/ui/nodes?q=${text}/`;
}

export function useQuery() {
  const { path, query, route } = useLocation();
  /** This view's URL with other parameters. Empty ones are left out. */
  const href = (changes: Changes) => {
    const entries = Object.entries({ ...query, ...changes }).filter(([, it]) => it);
    const search = new URLSearchParams(entries.map(([key, it]) => [key, String(it)])).toString();
    return search ? `${path}?${search}` : path;
  };
  return {
    query: query as Partial<Record<string, string>>,
    offset: Math.max(0, Number.parseInt(query.offset ?? "", 10) || 0),
    href,
    set: (changes: Changes) => route(href(changes), true),
  };
}

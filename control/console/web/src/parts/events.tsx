// Events, newest first.

import { type Api, api, body } from "../api/client";
import { SLOW_MS, usePoll } from "../api/poll";
import type { paths } from "../api/schema";
import { linkTo } from "../location";
import { figure, moment, span, words } from "../text";
import { Badge, Card, Empty, Loaded } from "./basics";

const RECENT = 8;

export const useEvents = (query: paths["/v1/events"]["get"]["parameters"]["query"]) =>
  usePoll(
    (signal, consistent) => body(api.GET("/v1/events", { signal, params: { query: { ...query, consistent } } })),
    [query],
    SLOW_MS,
  );

export function EventList({ of }: { of: Api["MeshEvent"][] }) {
  if (of.length === 0) return <Empty>No event.</Empty>;
  return (
    <ul class="list events">
      {of.map((it) => (
        <li key={`${it.object.name} ${it.first_ms} ${it.message}`}>
          <span class="muted" title={new Date(it.last_ms).toString()}>
            {moment(it.last_ms)}
          </span>
          <Badge tone={it.is_warning ? "warn" : "plain"}>{words(it.reason)}</Badge>
          <p>
            {it.object.kind !== "service" && `${it.object.kind} `}
            <a href={linkTo(it.object)}>{it.object.name}</a>
            {it.alike ? ` and ${figure(it.alike)} more` : ""}: {it.message}{" "}
            {it.count > 1 && (
              <span class="muted">
                ({figure(it.count)} times{it.last_ms > it.first_ms && ` in ${span(it.last_ms - it.first_ms)}`})
              </span>
            )}
          </p>
        </li>
      ))}
    </ul>
  );
}

/** `workload` is an application, a service or a fleet. `q` narrows the events by their text. */
export function RecentEvents({ workload, q }: { workload: string; q?: string }) {
  const events = useEvents({ workload, q, limit: RECENT });
  return (
    <Card title="Events" aside={<a href={`/ui/events?workload=${encodeURIComponent(workload)}`}>All its events</a>}>
      <Loaded from={events}>{(it) => <EventList of={it.items} />}</Loaded>
    </Card>
  );
}

// Deletes an application or a fleet, after naming what goes and what stays.

import type { ComponentChildren } from "preact";
import { useLocation } from "preact-iso/router";
import { type Api, api, body, idempotent, parts } from "../api/client";
import { usePoll } from "../api/poll";
import { counted, short, some } from "../text";
import { Action } from "./action";
import { Loaded, Notice } from "./basics";

const REFRESH_MS = 30_000;

export function DeleteApplication({
  status: { name, wanted, standby_for = [] },
}: {
  status: Api["ApplicationStatus"];
}) {
  return (
    <Delete name={name} applications={[name]} next="/ui/applications">
      <p>
        This stops {counted(wanted, "instance")}. The stored goal, its versions, the VIPs, the logs and all files
        outside volumes are lost.
      </p>
      {standby_for.length > 0 && (
        <Notice tone="warn">
          It is the fallback of {some(standby_for)}. Without it, their calls fail whenever they have no ready instance.
        </Notice>
      )}
    </Delete>
  );
}

export function DeleteFleet({ fleet }: { fleet: Api["Fleet"] }) {
  const members = fleet.sites.filter((it) => it.revision != null).map((it) => it.application);
  return (
    <Delete name={fleet.name} applications={members} next="/ui/fleets">
      <p>
        This stops its members in {counted(members.length, "site")} at once, and an offline one when it returns. The
        stored goal, its revisions, the VIPs, the logs and all files outside volumes are lost.
      </p>
    </Delete>
  );
}

interface Props {
  name: string;
  /** The application itself, or a fleet's members. */
  applications: string[];
}

function Delete({ next, children, ...props }: Props & { next: string; children: ComponentChildren }) {
  const { route } = useLocation();
  const run = async () => {
    await api.DELETE("/v1/applications/{namespace}/{name}", {
      params: { path: parts(props.name) },
      headers: idempotent(),
    });
    route(next);
  };
  return (
    <Action verb="Delete" subject={props.name} destroys run={run}>
      {children}
      <Consequences {...props} />
    </Action>
  );
}

function Consequences({ name, applications }: Props) {
  const own = new Set(applications);
  const isOwn = (it: string) => own.has(it.split("/", 2).join("/"));
  const found = usePoll(
    (signal) =>
      Promise.all([
        body(
          api.GET("/v1/volumes", {
            signal,
            params: { query: { q: own.has(name) ? `${name}/` : `${parts(name).namespace}/` } },
          }),
        ),
        body(api.GET("/v1/links", { signal })),
      ]),
    [name],
    REFRESH_MS,
  );
  return (
    <Loaded from={found}>
      {([volumes, links]) => {
        const kept = new Set(
          volumes.items
            .filter((it) => isOwn(it.slot))
            .map((it) => `${it.name} of ${own.has(name) ? short(it.slot) : it.slot}`),
        );
        const callers = new Set(links.items.filter((it) => isOwn(it.to) && !isOwn(it.from)).map((it) => it.from));
        return (
          <>
            <p>{kept.size > 0 ? `These volumes stay: ${some([...kept])}.` : "It has no volume."}</p>
            {callers.size > 0 && <Notice tone="warn">The calls from {some([...callers])} will fail.</Notice>}
          </>
        );
      }}
    </Loaded>
  );
}

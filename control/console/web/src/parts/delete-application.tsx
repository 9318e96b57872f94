// Deletes an application, after naming what goes and what stays.

import { useLocation } from "preact-iso/router";
import { type Api, api, body, idempotent, parts } from "../api/client";
import { usePoll } from "../api/poll";
import { counted, short, some } from "../text";
import { Action } from "./action";
import { Loaded, Notice } from "./basics";

const REFRESH_MS = 30_000;

export function DeleteApplication({ status: { name, wanted } }: { status: Api["ApplicationStatus"] }) {
  const { route } = useLocation();
  const run = async () => {
    await api.DELETE("/v1/applications/{namespace}/{name}", { params: { path: parts(name) }, headers: idempotent() });
    route("/ui/applications");
  };
  return (
    <Action verb="Delete" subject={name} destroys run={run}>
      <p>
        This stops {counted(wanted, "instance")}. The stored goal, its versions, the VIPs, the logs and all files
        outside volumes are lost.
      </p>
      <Consequences name={name} />
    </Action>
  );
}

function Consequences({ name }: { name: string }) {
  const isOwn = (it: string) => it.startsWith(`${name}/`);
  const found = usePoll(
    (signal) =>
      Promise.all([
        body(api.GET("/v1/volumes", { signal, params: { query: { q: `${name}/` } } })),
        body(api.GET("/v1/links", { signal })),
      ]),
    [name],
    REFRESH_MS,
  );
  return (
    <Loaded from={found}>
      {([volumes, links]) => {
        const kept = new Set(
          volumes.items.filter((it) => isOwn(it.slot)).map((it) => `${it.name} of ${short(it.slot)}`),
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

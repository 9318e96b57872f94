import { api, body, parts } from "../api/client";
import { LIVE_MS, SLOW_MS, usePoll } from "../api/poll";
import { pageOf, useQuery } from "../location";
import { Alerts } from "../parts/attention";
import { Card, Empty, Loaded, Pager, Readiness, Search, Table, Title, Warnings } from "../parts/basics";
import { Calls } from "../parts/calls";
import { DeleteApplication } from "../parts/delete-application";
import { RecentEvents } from "../parts/events";
import { Membership } from "../parts/membership";
import { Migrations, Moves } from "../parts/migrations";
import { ServiceGraph } from "../parts/service-graph";
import { useRights } from "../session";
import { figure, short } from "../text";

const LIMIT = 60;
/** An application with more services gets a filter. */
const MAX_UNFILTERED = 30;

export function Application({ name }: { name: string }) {
  const {
    query: { q },
    offset,
  } = useQuery();
  const path = parts(name);
  const { changes } = useRights(name);
  const status = usePoll(
    (signal, consistent) =>
      body(
        api.GET("/v1/applications/{namespace}/{name}/status", {
          signal,
          params: { path, query: { q, offset, limit: LIMIT, consistent } },
        }),
      ),
    [name, q, offset],
    LIVE_MS,
  );
  return (
    <>
      <Title
        text={path.application}
        above={
          <>
            <a href="/ui/applications">Applications</a> / {path.namespace}
          </>
        }
      >
        {status.data && <Readiness of={status.data} />}
        <a class="button" href={`/ui/what-if?application=${name}`}>
          What if…
        </a>
        <a class="button" href={`/ui/footprint?application=${name}`}>
          Footprint
        </a>
        {changes && status.data && !status.data.fleet && (
          <>
            <a class="button" href={`/ui/deploy?application=${name}`}>
              Goal
            </a>
            <DeleteApplication status={status.data} />
          </>
        )}
      </Title>
      {status.data && <Membership status={status.data} />}
      <Alerts about={(it) => it.name.startsWith(`${name}/`)} />
      <Loaded from={status}>
        {(it) => (
          <>
            <Warnings of={it.warnings} />
            <Card
              title="Placement"
              aside={
                it.total > MAX_UNFILTERED || q ? (
                  <Search label="Filter services" />
                ) : (
                  <span class="muted">
                    Weights:{" "}
                    {Object.entries(it.weights)
                      .filter(([, weight]) => weight > 0)
                      .map(([goal, weight]) => `${goal} ${figure(weight)}`)
                      .join(" · ")}
                  </span>
                )
              }
            >
              {it.services.length > 0 ? <ServiceGraph status={it} /> : <Empty>No service matches.</Empty>}
              <Migrations status={it} />
              <Pager total={it.total} limit={LIMIT} of="services" />
            </Card>
            {it.offline_since_ms == null && <Obstacles name={name} ready={it.ready} />}
            <div class="halves">
              <Card title="Services">
                <Table columns={["Name", "Instances", "Clusters", "VIP"]}>
                  {it.services.map((service) => (
                    <tr key={service.name}>
                      <td>
                        <a href={pageOf(service.name)}>{short(service.name)}</a>
                        {service.notes?.[0] && <p class="muted">{service.notes[0]}</p>}
                      </td>
                      <td>
                        <Readiness of={service} />
                      </td>
                      <td>{service.clusters.join(", ")}</td>
                      <td>
                        <code>{service.vips[0]?.addr4 ?? service.vips[0]?.addr6 ?? "–"}</code>
                      </td>
                    </tr>
                  ))}
                </Table>
              </Card>
              <Calls status={it} />
            </div>
            <RecentEvents workload={name} />
            <Moves name={name} />
          </>
        )}
      </Loaded>
    </>
  );
}

/** The reasons for which `weft apply --wait` would still wait. */
function Obstacles({ name, ready }: { name: string; ready: number }) {
  const { data } = usePoll(
    (signal, consistent) =>
      body(
        api.GET("/v1/rollouts/{namespace}/{application}", {
          signal,
          params: { path: parts(name), query: { consistent } },
        }),
      ),
    [name, ready],
    SLOW_MS,
  );
  if (!data) return null;
  const waiting = data.waiting
    .filter((it) => it.reason && (it.is_stuck || it.state !== "moving"))
    .map((it) => `${short(it.slot)}: ${it.reason}`);
  return <Warnings of={[...waiting, ...(data.blocked_links ?? []).map((it) => it.reason), ...(data.warnings ?? [])]} />;
}

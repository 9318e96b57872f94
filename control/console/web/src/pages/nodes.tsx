import { type Api, api, body, idempotent } from "../api/client";
import { SLOW_MS, usePoll } from "../api/poll";
import { pageOf, useQuery } from "../location";
import { Action } from "../parts/action";
import { Alerts } from "../parts/attention";
import { Badge, Empty, Loaded, Notice, Pager, Search, Table, Title, Warnings } from "../parts/basics";
import { useCaller } from "../session";
import { counted, cpus, percent, serviceOf, size, some } from "../text";

const LIMIT = 25;
const DRAIN = "/v1/nodes/{cluster}/{node}/drain";

const nameOf = (node: Api["Node"]) => `${node.cluster}/${node.name}`;
const pathOf = (node: Api["Node"]) => ({ cluster: node.cluster, node: node.name });

export function Nodes() {
  const {
    query: { q },
    offset,
  } = useQuery();
  const isAdmin = useCaller().role === "admin";
  const page = usePoll(
    (signal, consistent) =>
      body(api.GET("/v1/node-usage", { signal, params: { query: { q, offset, limit: LIMIT, consistent } } })),
    [q, offset],
    SLOW_MS,
  );
  return (
    <>
      <Title text="Nodes" above="What their instances use and request">
        <Search label="Filter by cluster/node" />
      </Title>
      <Warnings of={page.data?.warnings} />
      <Alerts about={({ kind, name }) => (kind === "node" || kind === "cluster") && `${name}/`.includes(q ?? "")} />
      <div class="card">
        <Loaded from={page}>
          {({ items }) =>
            items.length === 0 ? (
              <Empty>No node matches.</Empty>
            ) : (
              <Table
                columns={["Node", "State", "CPU", "Memory", "Free disk", "Instances", ...(isAdmin ? ["Action"] : [])]}
              >
                {items.map((it) => (
                  <tr key={it.node.number}>
                    <td>
                      <b class="nowrap">{nameOf(it.node)}</b>
                      <p class="muted">
                        {[it.node.underlay[0], it.node.arch, it.node.version].filter(Boolean).join(" · ")}
                      </p>
                    </td>
                    <td>
                      <State of={it} />
                    </td>
                    <Resource
                      used={it.cpu_used_milli}
                      requested={it.cpu_requested_milli}
                      whole={it.node.cpu_milli}
                      show={cpus}
                    />
                    <Resource
                      used={it.memory_used_bytes}
                      requested={it.memory_requested_bytes}
                      whole={it.node.memory_bytes}
                      show={size}
                    />
                    <td class="nowrap">{it.node.free_disk_bytes != null ? size(it.node.free_disk_bytes) : "–"}</td>
                    <td>
                      {it.instances === 0 ? (
                        "none"
                      ) : (
                        <details>
                          <summary class="nowrap">{counted(it.instances, "instance")}</summary>
                          {[...new Set(it.slots)].map((slot) => (
                            <p key={slot}>
                              <a href={pageOf(serviceOf(slot))}>{slot}</a>
                            </p>
                          ))}
                        </details>
                      )}
                      {it.node.drained_since_ms != null && it.instances > 0 && <Stuck node={it.node} />}
                    </td>
                    {isAdmin && (
                      <td>
                        <Drain of={it} />
                      </td>
                    )}
                  </tr>
                ))}
              </Table>
            )
          }
        </Loaded>
        <Pager total={page.data?.total ?? 0} limit={LIMIT} />
      </div>
    </>
  );
}

function State({ of: { node, is_lost } }: { of: Api["NodeUsage"] }) {
  const fault = is_lost ? "cluster lost" : !node.ready ? "not ready" : node.pressure && `short of ${node.pressure}`;
  return (
    <div class="row">
      {node.is_offline ? (
        <Badge tone="warn">offline</Badge>
      ) : (
        <Badge tone={fault ? "bad" : "good"}>{fault || "ready"}</Badge>
      )}
      {node.drained_since_ms != null && <Badge tone="warn">{node.is_leaving ? "leaving" : "drained"}</Badge>}
    </div>
  );
}

function Resource({
  used,
  requested,
  whole,
  show,
}: {
  used?: number | null;
  requested: number;
  whole: number;
  show: (amount: number) => string;
}) {
  return (
    <td>
      {Object.entries({ used, requested }).map(([label, amount]) => (
        <p key={label} class="resource">
          <span class="track">
            <i style={{ width: `${Math.min(100, percent(amount ?? 0, whole))}%` }} />
          </span>
          <span>
            {amount != null ? show(amount) : "?"} <span class="muted">{label}</span>
          </span>
        </p>
      ))}
      <p class="muted">of {show(whole)}</p>
    </td>
  );
}

function Drain({ of: { node, instances, slots } }: { of: Api["NodeUsage"] }) {
  const request = () => ({ params: { path: pathOf(node) }, headers: idempotent() });
  return node.drained_since_ms != null ? (
    <Action key="undrain" verb="Undrain" subject={nameOf(node)} run={() => api.DELETE(DRAIN, request())}>
      <p>It takes new instances again.</p>
    </Action>
  ) : (
    <Action key="drain" verb="Drain" subject={nameOf(node)} run={() => api.POST(DRAIN, request())}>
      <p>
        It takes no new instances.
        {instances > 0 &&
          ` These are replaced on other nodes, and lose their logs and their files outside volumes: ${some(slots, instances)}.`}
      </p>
      <Stuck node={node} />
    </Action>
  );
}

/** The instances that a drain does not move. */
function Stuck({ node }: { node: Api["Node"] }) {
  const { data } = usePoll(
    (signal, consistent) => body(api.GET(DRAIN, { signal, params: { path: pathOf(node), query: { consistent } } })),
    [node.number],
    SLOW_MS,
  );
  return (
    <>
      {data?.instances
        .filter((it) => it.is_stuck)
        .map((it) => (
          <Notice key={it.slot} tone="warn">
            {it.slot}: {it.reason}.{" "}
            {it.has_data && <a href={`/ui/volumes?q=${encodeURIComponent(it.slot)}`}>Move it with its data</a>}
          </Notice>
        ))}
    </>
  );
}

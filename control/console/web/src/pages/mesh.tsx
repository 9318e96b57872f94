import { type Api, api, body, isSilent } from "../api/client";
import { LIVE_MS, SLOW_MS, usePoll } from "../api/poll";
import { useQuery } from "../location";
import { Attention } from "../parts/attention";
import { Badge, Card, Empty, Loaded, Pager, Search, Stat, Table, Title, Warnings } from "../parts/basics";
import { MeshMap } from "../parts/mesh-map";
import { bandwidth, counted, figure, moment, roundTrip } from "../text";

const PER_TIER = 4;
const STATES = ["unreachable", "relayed", "direct"];

export function Mesh() {
  const {
    query: { q, cluster, selector },
    offset,
    set,
  } = useQuery();
  const overview = usePoll(
    (signal, consistent) =>
      body(
        api.GET("/v1/overview", {
          signal,
          params: { query: { q, cluster, selector, offset, limit: PER_TIER, consistent } },
        }),
      ),
    [q, cluster, selector, offset],
    LIVE_MS,
  );
  return (
    <>
      <Title text="Mesh" above={overview.data?.mesh ?? "…"}>
        {/* Half a selector is an error, so it applies on Enter. It stands outside the answer that an error replaces. */}
        <input
          key={selector}
          type="search"
          aria-label="Select clusters by label"
          placeholder="Labels, as kind=shop"
          defaultValue={selector}
          onChange={(it) => set({ selector: it.currentTarget.value, offset: 0 })}
        />
      </Title>
      <Attention />
      <Loaded from={overview}>
        {(it) => <Overview mesh={it} chosen={it.clusters.find(({ name }) => name === cluster)} />}
      </Loaded>
    </>
  );
}

function Overview({ mesh, chosen }: { mesh: Api["Overview"]; chosen?: Api["ClusterSummary"] }) {
  const sum = (field: "clusters" | "lost" | "offline") => mesh.tiers.reduce((sum, it) => sum + (it[field] ?? 0), 0);
  // By order of magnitude, so that rows do not swap with every reading.
  const traffic = (path: Api["ClusterPath"]) => Math.floor(Math.log10(Math.max(path.bytes_s ?? 0, 1_000)));
  const paths = mesh.paths
    .filter((it) => !chosen || it.clusters.includes(chosen.name))
    .sort((a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state) || traffic(b) - traffic(a));
  return (
    <>
      <Warnings of={mesh.warnings} />
      <div class="stats">
        <Stat label="Clusters" value={figure(sum("clusters"))}>
          {sum("lost") > 0 ? <Badge tone="bad">{sum("lost")} lost</Badge> : "none lost"}{" "}
          {sum("offline") > 0 && <Badge tone="warn">{sum("offline")} offline</Badge>}
        </Stat>
        <Stat label="Applications" value={figure(mesh.applications)}>
          <a href="/ui/applications">{counted(mesh.services, "service")}</a>
        </Stat>
        <Stat label="Instances ready" value={figure(mesh.ready)} unit={`of ${figure(mesh.instances)}`}>
          {mesh.ready < mesh.instances ? (
            <a href="/ui/applications?unready=true">show those that are not</a>
          ) : (
            "none waiting"
          )}
        </Stat>
        <Stat label="Moving now" value={figure(mesh.moving)}>
          <a href="/ui/footprint">savings of past moves</a>
        </Stat>
      </div>
      <div class="split">
        <div class="stack">
          <Card title="Clusters" aside={<Search label="Name, region or label" />}>
            {mesh.clusters.length > 0 ? (
              <MeshMap overview={mesh} paths={paths} />
            ) : (
              <Empty>
                {sum("clusters") > 0 ? (
                  "No cluster matches."
                ) : (
                  <>
                    No cluster has joined. Begin with <code>weft cluster join-string</code>.
                  </>
                )}
              </Empty>
            )}
            <p class="muted">
              The bars show what instances request. <a href="/ui/nodes">Nodes</a> shows what they use.
            </p>
            <Pager total={Math.max(0, ...mesh.tiers.map((it) => it.matching))} limit={PER_TIER} of="per tier" />
          </Card>
          <Card title={chosen ? `Paths of ${chosen.name}` : "Paths"}>
            {paths.length > 0 ? (
              <Paths paths={paths} />
            ) : (
              <Empty>No path between these clusters has been measured.</Empty>
            )}
          </Card>
        </div>
        <div class="stack">
          {chosen && <Details cluster={chosen} />}
          <Leads leader={mesh.leader} />
        </div>
      </div>
    </>
  );
}

function Paths({ paths }: { paths: Api["ClusterPath"][] }) {
  return (
    <Table columns={["Between", "Path", "Round trip", "Traffic"]}>
      {paths.map((it) => (
        <tr key={String(it.clusters)}>
          <td>{it.clusters.join(" and ")}</td>
          <td>
            {it.state === "unreachable" ? (
              <Badge tone="bad">broken</Badge>
            ) : (
              <Badge tone={it.state === "direct" ? "good" : it.is_between_nats ? "plain" : "warn"}>{it.state}</Badge>
            )}{" "}
            <span class="muted">{it.is_between_nats ? "both are behind NATs" : it.reason}</span>
          </td>
          <td>{it.rtt_us != null ? roundTrip(it.rtt_us) : "–"}</td>
          <td>{it.bytes_s != null ? bandwidth(it.bytes_s) : "–"}</td>
        </tr>
      ))}
    </Table>
  );
}

function Details({ cluster: it }: { cluster: Api["ClusterSummary"] }) {
  return (
    <Card title={`Cluster ${it.name}`}>
      {it.offline_since_ms != null && <p>It is offline since {moment(it.offline_since_ms)}, and keeps what it runs.</p>}
      <p>
        {figure(it.cpu_milli / 1e3)} vCPUs, {figure(it.memory_bytes / 2 ** 30)} GiB, {counted(it.gpus, "GPU")}
      </p>
      <div class="row">
        {Object.entries(it.labels).map(([key, value]) => (
          <code key={key}>
            {key}={value}
          </code>
        ))}
      </div>
      <div class="row">
        <a class="button" href={`/ui/applications?cluster=${it.name}`}>
          Its applications
        </a>
        {!isSilent(it.state) && (
          <a class="button" href={`/ui/what-if?lose=${it.name}`}>
            What if it fails?
          </a>
        )}
      </div>
    </Card>
  );
}

function Leads({ leader }: { leader?: string | null }) {
  const leads = usePoll(
    (signal, consistent) => body(api.GET("/v1/leads", { signal, params: { query: { consistent } } })),
    [leader],
    SLOW_MS,
  );
  return (
    <Card title="Leads">
      <Loaded from={leads}>
        {({ items }) => (
          <ul class="list">
            {items.map((it) => (
              <li key={it.id} class="spread">
                <span>
                  <b>{it.name}</b> <span class="muted">{it.address}</span>
                </span>
                {it.answers ? (
                  <Badge tone={it.role === "leader" ? "busy" : "plain"}>{it.role}</Badge>
                ) : (
                  <Badge tone="bad">unreachable</Badge>
                )}
              </li>
            ))}
          </ul>
        )}
      </Loaded>
    </Card>
  );
}

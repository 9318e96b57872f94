import { type Api, ApiError, api, body, idempotent, parts } from "../api/client";
import { usePoll } from "../api/poll";
import { pageOf, useQuery } from "../location";
import { Action } from "../parts/action";
import { Alerts } from "../parts/attention";
import { Badge, Empty, Loaded, Pager, Search, Table, Title } from "../parts/basics";
import { isRunning } from "../parts/migrations";
import { ClusterPicker } from "../parts/pickers";
import { useCaller } from "../session";
import { moment, serviceOf, size, span, words } from "../text";

const LIMIT = 25;
const INTERVAL_MS = 1_000;

type Props = { volume: Api["Volume"] };

const placeOf = (it: Api["Volume"]) => (it.node ? `${it.cluster}/${it.node}` : it.cluster);

const toneOf = (it: Api["Volume"]) =>
  it.problem || it.state === "diverged" ? "bad" : it.state === "in_use" ? "good" : "plain";

export function Volumes() {
  const {
    query: { q },
    offset,
  } = useQuery();
  // A deployer gets only the volumes of its namespaces.
  const changes = useCaller().role !== "viewer";
  const page = usePoll(
    (signal, consistent) =>
      body(api.GET("/v1/volumes", { signal, params: { query: { q, offset, limit: LIMIT, consistent } } })),
    [q, offset],
    INTERVAL_MS,
  );
  return (
    <>
      <Title text="Volumes">
        <Search label="Filter by name or node" />
      </Title>
      <Alerts
        about={({ kind, name }) => kind === "volume" && Boolean(page.data?.items.some((it) => it.slot === name))}
      />
      <div class="card">
        <Loaded from={page}>
          {({ items }) =>
            items.length === 0 ? (
              <Empty>{q || offset ? "No volume matches." : "No service has a volume."}</Empty>
            ) : (
              <Table columns={["Volume", "Host", "Size", "State", "Last backup", ...(changes ? ["Action"] : [])]}>
                {items.map((it) => (
                  <tr key={`${it.slot} ${it.name} ${placeOf(it)}`}>
                    <td>
                      <b>{it.name}</b>
                      <p>
                        <a href={pageOf(serviceOf(it.slot))}>{it.slot}</a>
                      </p>
                    </td>
                    <td class="nowrap">
                      {placeOf(it)}
                      <p class="muted">{it.host_path}</p>
                      {it.used_ms != null && it.state !== "in_use" && <p class="muted">used {moment(it.used_ms)}</p>}
                    </td>
                    <td class="nowrap">{it.bytes != null ? size(it.bytes) : "–"}</td>
                    <td class="prose">
                      <Badge tone={toneOf(it)}>{words(it.state)}</Badge>
                      {it.problem && <p class="muted">It {it.problem}.</p>}
                      {it.migration && (it.migration.progress || it.migration.failure) && (
                        <p class="muted">
                          {it.migration.from} → {it.migration.to}:{" "}
                          {it.migration.failure ? `failed: ${it.migration.failure}` : it.migration.progress}
                        </p>
                      )}
                    </td>
                    <td class="prose">
                      {it.backup_ms != null ? moment(it.backup_ms) : "none"}{" "}
                      {it.awaits_backup ? (
                        <Badge tone="busy">running</Badge>
                      ) : (
                        it.backup_failure && <Badge tone="bad">failed</Badge>
                      )}
                      {it.backup_every_s != null && (
                        <p class="muted">{it.backup_failure ?? `every ${span(it.backup_every_s * 1e3)}`}</p>
                      )}
                    </td>
                    {changes && (
                      <td>
                        <div class="row">
                          {it.keeps_slot && !it.host_path && <Actions volume={it} />}
                          {["unused", "moved", "abandoned", "diverged"].includes(it.state) && <Delete volume={it} />}
                        </div>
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

function Actions({ volume }: Props) {
  const { slot, migration, backup_ms, fleet } = volume;
  const request = () => ({ params: { path: parts(slot) }, headers: idempotent() });
  // A fleet's member stays in its site.
  const target = (form: FormData) => (fleet ? volume.cluster : String(form.get("to")).trim());
  const migrate = (form: FormData, snapshot?: string) =>
    api.POST("/v1/migrations", { headers: idempotent(), body: { slot, to: target(form), snapshot } });
  if (migration && isRunning(migration))
    return migration.state === "copying" ? (
      <Action
        key="stop"
        verb="Stop copying"
        subject={slot}
        run={() => api.DELETE("/v1/migrations/{namespace}/{application}/{service}/{instance}", request())}
      >
        <p>
          It stays in {migration.from} with its data. The partial copy in {migration.to} is deleted.
        </p>
      </Action>
    ) : null;
  return (
    <>
      {!fleet && (
        <Action verb="Move" subject={slot} run={migrate}>
          <ClusterPicker name="to" />
          <p>
            Its volumes are copied while it serves. It then pauses for the last changes, and its open connections end.
            Services that share a volume go with it.
          </p>
        </Action>
      )}
      {volume.backup_every_s != null && (
        <>
          <Action
            verb="Back up"
            subject={slot}
            run={() => api.POST("/v1/volumes/{namespace}/{application}/{service}/{instance}/backups", request())}
          >
            <p>It is frozen briefly, and keeps its connections.</p>
          </Action>
          <Action verb="Restore" subject={slot} destroys run={(form) => migrate(form, "latest")}>
            {!fleet && <ClusterPicker name="to" />}
            <p>
              All its volumes go back, and those of the services that share one. It restarts from its latest backup
              {backup_ms != null && `, of ${moment(backup_ms)},`} and lacks everything that it has written since. Its
              present data stays on {placeOf(volume)} until you delete it.
            </p>
          </Action>
        </>
      )}
    </>
  );
}

/** The query that selects a copy. Below feature level 14 none tells hosts apart, and the latest data must not go along. */
async function selection({ slot, name, cluster, state, copy }: Api["Volume"]) {
  if (copy) return { name, copy };
  const { items } = await body(api.GET("/v1/volumes", { params: { query: { q: slot } } }));
  const copies = items.filter((it) => it.slot === slot && it.name === name);
  const latest = copies.find((it) => it.cluster === cluster && it.state === "unused");
  if (latest && state !== "unused")
    throw new ApiError(409, {
      error: `This would also delete the latest data, on ${placeOf(latest)}`,
      hint: "start the service first, or delete that copy to delete both",
    });
  return latest && copies.every((it) => it.cluster === cluster) ? { name } : { name, cluster };
}

function Delete({ volume }: Props) {
  const { slot, name, cluster, bytes, backup_ms, host_path, copy } = volume;
  return (
    <Action
      verb="Delete"
      subject={`${name} of ${slot} in ${cluster}`}
      destroys
      run={() =>
        selection(volume).then((query) =>
          api.DELETE("/v1/volumes/{namespace}/{application}/{service}/{instance}", {
            params: { path: parts(slot), query },
            headers: idempotent(),
          }),
        )
      }
    >
      {host_path ? (
        <p>Weft forgets the volume. The folder {host_path} stays.</p>
      ) : (
        <p>
          Its data on {placeOf(volume)}
          {bytes != null && ` (${size(bytes)})`} is lost for good{!copy && `, with any old copy of it in ${cluster}`}.{" "}
          {backup_ms != null ? `The last backup is of ${moment(backup_ms)}.` : "Weft knows of no backup."}
        </p>
      )}
    </Action>
  );
}

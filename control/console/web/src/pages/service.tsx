import { type Api, api, body, idempotent, parts } from "../api/client";
import { LIVE_MS, usePoll } from "../api/poll";
import { pageOf, useQuery } from "../location";
import { Action } from "../parts/action";
import { Alerts } from "../parts/attention";
import { Badge, Card, Empty, Loaded, Readiness, Stat, Table, Tabs, Title, Warnings } from "../parts/basics";
import { Calls } from "../parts/calls";
import { RecentEvents } from "../parts/events";
import { Explanation } from "../parts/explanation";
import { Instances } from "../parts/instances";
import { LastHour } from "../parts/last-hour";
import { Logs } from "../parts/logs";
import { Membership } from "../parts/membership";
import { Moves } from "../parts/migrations";
import { Versions } from "../parts/versions";
import { useRights } from "../session";
import { counted, figure, serviceOf, short } from "../text";

type Props = { status: Api["ApplicationStatus"]; service: Api["Service"] };

export function Service({ name }: { name: string }) {
  const path = parts(name);
  const { view } = useQuery().query;
  const { changes } = useRights(name);
  const polled = usePoll(
    (signal, consistent) =>
      body(
        api.GET("/v1/applications/{namespace}/{name}/status", {
          signal,
          params: { path, query: { service: path.service, consistent } },
        }),
      ),
    [name],
    LIVE_MS,
  );
  const service = polled.data?.services[0];
  const application = `${path.namespace}/${path.application}`;
  return (
    <>
      <Title
        text={path.service}
        above={
          <>
            <a href="/ui/applications">Applications</a> / <a href={pageOf(application)}>{application}</a>
          </>
        }
      >
        {service && <Readiness of={service} />}
        {changes && polled.data && service && <Actions status={polled.data} service={service} />}
      </Title>
      {polled.data && <Membership status={polled.data} />}
      <Alerts about={(it) => serviceOf(it.name) === name} />
      <Tabs parameter="view" choices={["overview", "logs", "history"]} />
      <Loaded from={polled}>
        {(status) => {
          if (!service)
            return (
              <Empty>
                {application} has no service {path.service}.
              </Empty>
            );
          if (view === "logs") return <Logs instances={status.instances} />;
          if (view === "history")
            return (
              <>
                <Versions name={name} status={status} />
                <Moves name={name} />
              </>
            );
          return (
            <>
              <Warnings of={[...status.warnings, ...(service.notes ?? [])]} />
              <Load status={status} service={service} />
              <Instances status={status} service={service} />
              <LastHour name={name} />
              <RecentEvents workload={name} />
              {service.wanted > 0 && !isExported({ status, service }) && <Explanation service={service} />}
              <div class="halves">
                <Addresses service={service} />
                <Calls status={status} />
              </div>
            </>
          );
        }}
      </Loaded>
    </>
  );
}

/** True for a Kubernetes Service, whose pods Weft does not place. */
const isExported = ({ status, service }: Props) => status.instances.length === 0 && service.clusters.length > 0;

function Actions({ status, service }: Props) {
  const params = { path: parts(service.name) };
  if (isExported({ status, service })) return null;
  return (
    <>
      {!status.fleet && (!status.loads[0]?.autoscaler || service.wanted === 0) && (
        <Action
          verb="Scale"
          subject={short(service.name)}
          run={(form) =>
            api.POST("/v1/services/{namespace}/{application}/{service}/scale", {
              params,
              headers: idempotent(),
              body: { replicas: Number(form.get("replicas")) },
            })
          }
        >
          <label>
            Replicas
            <input name="replicas" type="number" min="0" required defaultValue={service.wanted} />
          </label>
          <p class="muted">The next apply sets the number in its file again.</p>
        </Action>
      )}
      <Action
        verb="Restart"
        subject={short(service.name)}
        run={() =>
          api.POST("/v1/services/{namespace}/{application}/{service}/restart", { params, headers: idempotent() })
        }
      >
        <p>This replaces {counted(service.wanted, "instance")}, at the pace of an update.</p>
      </Action>
    </>
  );
}

function Load({ status, service }: Props) {
  const load = status.loads[0];
  const scaler = load?.autoscaler;
  const thousandths = (value?: number | null) => (value != null ? figure(value / 1e3) : "–");
  return (
    <div class="stats">
      <Stat
        label={load?.responses?.is_untimed ? "Round trips" : "Calls"}
        value={thousandths(load?.milli_calls_s)}
        unit="per second"
      >
        {load?.degraded ? <Badge tone="bad">{load.degraded.text}</Badge> : "to all instances"}
      </Stat>
      <Stat label="CPU per instance" value={thousandths(load?.cpu_milli)} unit="vCPU">
        {load?.saturation ? (
          <Badge tone="bad">{load.saturation.text}</Badge>
        ) : (
          load?.cpu_percent != null && `${load.cpu_percent}% of its request`
        )}
      </Stat>
      <Stat label="Replicas" value={figure(service.wanted)}>
        {scaler ? `autoscaled, ${scaler.min} to ${scaler.max}: ${scaler.reason?.text ?? "no decision yet"}` : "fixed"}
      </Stat>
    </div>
  );
}

function Addresses({ service }: { service: Api["Service"] }) {
  return (
    <Card
      title="VIPs"
      aside={<span class="muted">{service.ports.map((it) => `${it.port}/${it.protocol}`).join(", ")}</span>}
    >
      <Table columns={["Policy", "IPv4", "IPv6"]}>
        {service.vips.map((it) => (
          <tr key={it.addr6}>
            <td>
              {it.policy} {it.instance}
            </td>
            <td>
              <code>{it.addr4 ?? "–"}</code>
            </td>
            <td>
              <code>{it.addr6}</code>
            </td>
          </tr>
        ))}
      </Table>
      {service.published?.map((it) => (
        <p key={`${it.cluster} ${it.port} ${it.protocol}`} class="muted">
          Published in {it.cluster}: {[...it.addresses, ...(it.errors ?? [])].join(", ") || "not open yet"}
        </p>
      ))}
    </Card>
  );
}

import { type Api, api, body } from "../api/client";
import { usePoll } from "../api/poll";
import { useQuery } from "../location";
import { Badge, Card, Empty, Loaded, Notice, Pager, Stat, Table, Tabs, Title } from "../parts/basics";
import { Chart } from "../parts/chart";
import { ApplicationPicker } from "../parts/pickers";
import { figure, percent, span } from "../text";

const HOUR = 3_600_000;
const PERIODS = [
  { name: "day", last_ms: 24 * HOUR, step_ms: HOUR, step: "hour" },
  { name: "week", last_ms: 7 * 24 * HOUR, step_ms: 6 * HOUR, step: "6 hours" },
  { name: "month", last_ms: 30 * 24 * HOUR, step_ms: 24 * HOUR, step: "day" },
] as const;
const AMOUNTS = [
  { field: "cost_ueur", label: "Cost", scale: 1e6, unit: "EUR", colour: "#6366f1" },
  { field: "energy_mwh", label: "Energy", scale: 1e3, unit: "Wh", colour: "#e59a1a" },
  { field: "carbon_mg", label: "Carbon", scale: 1e3, unit: "gCO2e", colour: "#14a37f" },
] as const;
const LIMIT = 25;
const REFRESH_MS = 10_000;

export function Footprint() {
  const {
    query: { application, period },
    offset,
    href,
  } = useQuery();
  const { last_ms, step_ms, step } = PERIODS.find((it) => it.name === period) ?? PERIODS[0];
  const polled = usePoll(
    (signal) =>
      body(
        api.GET("/v1/report", { signal, params: { query: { application, last_ms, step_ms, offset, limit: LIMIT } } }),
      ),
    [application, last_ms, offset],
    REFRESH_MS,
  );
  return (
    <>
      <Title
        text="Footprint"
        above="Estimated from the clusters' figures, beside the same instances had none been moved"
      >
        <ApplicationPicker />
      </Title>
      <Tabs parameter="period" choices={PERIODS.map((it) => it.name)} />
      <Loaded from={polled}>
        {(report) => (
          <>
            <div class="stats">
              {AMOUNTS.map((it) => (
                <Stat key={it.field} label={it.label} value={figure(report.actual[it.field] / it.scale)} unit={it.unit}>
                  <Saving account={report} amount={it} />
                </Stat>
              ))}
            </div>
            <div class="thirds">
              {AMOUNTS.map((it) => (
                <Card key={it.field} title={`${it.unit} per ${step}`}>
                  <Chart steps={report.series ?? []} {...it} />
                </Card>
              ))}
            </div>
            {report.gaps.length > 0 && (
              <Notice tone="plain">
                The leads have records of only {span((report.series ?? []).reduce((sum, it) => sum + it.covered_ms, 0))}{" "}
                of this period. The sums leave the rest out.
              </Notice>
            )}
            <Card title="By application">
              {report.applications.length === 0 ? (
                <Empty>Nothing is recorded for this period.</Empty>
              ) : (
                <Table columns={["Application", ...AMOUNTS.map((it) => it.label)]}>
                  {report.applications.map((account) => (
                    <tr key={account.name}>
                      <td>
                        <a href={href({ application: account.name, offset: 0 })}>{account.name}</a>
                      </td>
                      {AMOUNTS.map((it) => (
                        <td key={it.field}>
                          {figure(account.actual[it.field] / it.scale)} {it.unit}
                          <p class="muted">
                            <Saving account={account} amount={it} />
                          </p>
                        </td>
                      ))}
                    </tr>
                  ))}
                </Table>
              )}
              <Pager total={report.total ?? 0} limit={LIMIT} />
            </Card>
          </>
        )}
      </Loaded>
    </>
  );
}

function Saving({
  account,
  amount: { field, scale, unit },
}: {
  account: Omit<Api["Account"], "name">;
  amount: (typeof AMOUNTS)[number];
}) {
  const saved = account.staying_put[field] - account.actual[field];
  if (saved === 0) return <>the same as staying put</>;
  return (
    <>
      <Badge tone={saved > 0 ? "good" : "warn"}>
        {saved > 0 ? "−" : "+"}
        {percent(Math.abs(saved), account.staying_put[field])}%
      </Badge>{" "}
      moving {saved > 0 ? "saved" : "added"} {figure(Math.abs(saved) / scale)} {unit}
    </>
  );
}

import { type Api, api, body, isSilent, parts } from "../api/client";
import { SLOW_MS, useDebounced, usePoll } from "../api/poll";
import { useQuery } from "../location";
import { Card, Loaded, Pager, Search, Table, Title } from "../parts/basics";
import { GOALS } from "../parts/explanation";
import { ApplicationPicker } from "../parts/pickers";
import { Plan } from "../parts/plan";
import { figure, sentence } from "../text";

const PER_TIER = 3;
/** A plan takes up to a second of a lead's time, so an untouched one is redrawn rarely. */
const REPLAN_MS = 30_000;

export function WhatIf() {
  const { query, set } = useQuery();
  const pick = (is: (key: string) => boolean) =>
    Object.fromEntries(Object.entries(query).flatMap(([key, it]) => (it && is(key) ? [[key, it]] : [])));
  const weights = pick((key) => GOALS.some((it) => it === key));
  const figures = pick((key) => key.includes("."));
  const lose = query.lose?.split(",") ?? [];
  const hasWeights = Object.keys(weights).length > 0;
  const request: Api["PlanRequest"] = {
    weights,
    lose,
    set: figures,
    applications: query.application && hasWeights ? [query.application] : [],
  };
  const assumptions = [
    ...lose.map((it) => `${it} is off`),
    ...Object.entries({ ...weights, ...figures }).map(([key, it]) => `${key} = ${it}`),
  ];
  return (
    <>
      <Title text="What if" above="The real planner on a copy of the mesh. Nothing here changes anything.">
        <button
          type="button"
          disabled={assumptions.length === 0}
          onClick={() => set(Object.fromEntries(["lose", ...GOALS, ...Object.keys(figures)].map((it) => [it, ""])))}
        >
          Reset
        </button>
      </Title>
      <div class="split controls">
        <div class="stack">
          <Weights />
          <Clusters lose={lose} />
        </div>
        {assumptions.length > 0 ? (
          <Outcome request={JSON.stringify(request)} assumptions={assumptions} />
        ) : (
          <div class="card">
            <p class="empty">Move a slider, switch a cluster off or change a figure. The plan appears here.</p>
          </div>
        )}
      </div>
    </>
  );
}

function Outcome({ request, assumptions }: { request: string; assumptions: string[] }) {
  const settled = useDebounced(request, 100);
  const plan = usePoll(
    (signal) => body(api.POST("/v1/plan", { signal, params: { query: { limit: 10 } }, body: JSON.parse(settled) })),
    [settled],
    REPLAN_MS,
  );
  const isBusy = plan.isOutdated || settled !== request;
  return (
    <div class="stack" aria-busy={isBusy}>
      <p class="row">
        <b>{isBusy ? "Planning…" : "Assuming"}</b>
        {assumptions.map((it) => (
          <code key={it}>{it}</code>
        ))}
      </p>
      <Loaded from={plan.error ? { ...plan, data: undefined } : plan}>{(it) => <Plan plan={it} />}</Loaded>
    </div>
  );
}

function Weights() {
  const { query, set } = useQuery();
  const { application } = query;
  const current = usePoll(
    async (signal, consistent) =>
      application
        ? body(
            api.GET("/v1/applications/{namespace}/{name}/status", {
              signal,
              params: { path: parts(application), query: { limit: 1, consistent } },
            }),
          )
        : { weights: { energy: 1, cost: 1, latency: 1, performance: 1 } },
    [application],
    SLOW_MS,
  );
  return (
    <Card title="Weights" aside={<ApplicationPicker />}>
      <Loaded from={current}>
        {({ weights }) => {
          // One slider sets all four, so that the plan has exactly the weights that are shown.
          const shown = Object.fromEntries(GOALS.map((it) => [it, query[it] ?? String(weights[it])]));
          const most = Math.max(10, ...Object.values(weights));
          return GOALS.map((goal) => (
            <label key={goal} class="slider">
              {sentence(goal)}
              <input
                type="range"
                min="0"
                max={most}
                step="0.5"
                value={shown[goal]}
                onInput={(it) => set({ ...shown, [goal]: it.currentTarget.value })}
              />
              <b aria-hidden="true">{application || query[goal] ? figure(Number(shown[goal])) : "own"}</b>
            </label>
          ));
        }}
      </Loaded>
    </Card>
  );
}

function Clusters({ lose }: { lose: string[] }) {
  const { query, offset, set } = useQuery();
  const overview = usePoll(
    (signal, consistent) =>
      body(api.GET("/v1/overview", { signal, params: { query: { q: query.q, offset, limit: PER_TIER, consistent } } })),
    [query.q, offset],
    SLOW_MS,
  );
  const toggle = (name: string) =>
    set({ lose: (lose.includes(name) ? lose.filter((it) => it !== name) : [...lose, name]).join() });
  const field = (key: string, label: string, now: number) => (
    <input
      class="number"
      inputMode="decimal"
      aria-label={label}
      placeholder={String(now)}
      value={query[key] ?? ""}
      onInput={(it) => set({ [key]: it.currentTarget.value.trim() })}
    />
  );
  return (
    <Card title="Clusters" aside={<Search label="Filter clusters" />}>
      <Loaded from={overview}>
        {({ clusters, tiers }) => (
          <>
            <Table columns={["On", "EUR/vCPU·h", "gCO2e/kWh"]}>
              {clusters.map(({ name, state, cpu_price_ueur_h, carbon_g_kwh }) => (
                <tr key={name}>
                  <td>
                    <label class="row">
                      <input
                        type="checkbox"
                        disabled={isSilent(state)}
                        checked={!isSilent(state) && !lose.includes(name)}
                        onChange={() => toggle(name)}
                      />
                      {name}
                    </label>
                  </td>
                  <td>{field(`${name}.cpu_price`, `Price of a vCPU in ${name}`, cpu_price_ueur_h / 1e6)}</td>
                  <td>{field(`${name}.carbon`, `Carbon intensity in ${name}`, carbon_g_kwh)}</td>
                </tr>
              ))}
            </Table>
            <Pager total={Math.max(0, ...tiers.map((it) => it.matching))} limit={PER_TIER} of="per tier" />
          </>
        )}
      </Loaded>
    </Card>
  );
}

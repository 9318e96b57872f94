// `weft explain` for one instance: its sentences, and a bar for each cluster's score.

import { type Api, api, body, parts } from "../api/client";
import { SLOW_MS, usePoll } from "../api/poll";
import { useQuery } from "../location";
import { figure, roundTrip } from "../text";
import { Badge, Card, Loaded } from "./basics";

export const GOALS = ["energy", "cost", "latency", "performance"] as const;

export function InstanceChoice({ instances, chosen }: { instances: number[]; chosen: number }) {
  const { set } = useQuery();
  if (instances.length < 2) return null;
  return (
    <select aria-label="Instance" value={chosen} onChange={(it) => set({ instance: it.currentTarget.value })}>
      {instances.map((it) => (
        <option key={it} value={it}>
          Instance #{it}
        </option>
      ))}
    </select>
  );
}

export function Explanation({ service }: { service: Api["Service"] }) {
  const instances = [...Array(service.wanted).keys()];
  const instance = instances[Number(useQuery().query.instance)] ?? 0;
  const explained = usePoll(
    (signal, consistent) =>
      body(
        api.GET("/v1/explain/{namespace}/{application}/{service}", {
          signal,
          params: { path: parts(service.name), query: { sentences: true, instance, consistent } },
        }),
      ),
    [service.name, instance, service.clusters],
    SLOW_MS,
  );
  return (
    <Card title="Why there?" aside={<InstanceChoice instances={instances} chosen={instance} />}>
      <Loaded from={explained}>
        {({ slots: [slot], sentences, scores }) =>
          slot && (
            <div class="halves">
              <div class="sentences">
                <p>
                  <b>{slot.bound ? `It runs in ${slot.bound}.` : "It is pending."}</b>
                </p>
                {sentences?.[slot.slot]?.map((it) => (
                  <p key={it} class={it.startsWith("  ") ? "item" : ""}>
                    {it}
                  </p>
                ))}
              </div>
              <Scores slot={slot} scores={scores?.[slot.slot] ?? []} />
            </div>
          )
        }
      </Loaded>
    </Card>
  );
}

function Scores({ slot, scores }: { slot: Api["Explanation"]; scores: Api["ClusterScore"][] }) {
  if (scores.length === 0) return null;
  const longest = Math.max(1, ...scores.map((it) => it.total));
  return (
    <div class="stack">
      {scores.map(({ cluster, terms, total }) => {
        const it = slot.footprints?.[cluster];
        return (
          <div key={cluster}>
            <p class="title">
              <span>
                <b>{cluster}</b> {cluster === slot.bound && <Badge tone="busy">runs here</Badge>}
              </span>
              {it && (
                <span class="muted">
                  {figure(it.cost_ueur_h / 1e6)} EUR/h · {figure(it.carbon_mg_h / 1e3)} gCO2e/h
                  {it.rtt_us != null && ` · ${roundTrip(it.rtt_us)}`}
                </span>
              )}
            </p>
            <div class="score" role="img" aria-label={`Score of ${cluster}: ${figure(total)}`}>
              {GOALS.map((goal) => (
                <i
                  key={goal}
                  class={goal}
                  title={`${goal}: ${figure(terms[goal] ?? 0)}`}
                  style={{ width: `${(100 * (terms[goal] ?? 0)) / longest}%` }}
                />
              ))}
            </div>
          </div>
        );
      })}
      <p class="row muted">
        {GOALS.map((it) => (
          <span key={it} class={`dot ${it}`}>
            {it}
          </span>
        ))}
        <span>Weighted; shorter is better.</span>
      </p>
    </div>
  );
}

import { type Api, api, body, parts } from "../api/client";
import { usePoll } from "../api/poll";
import { fleetPageOf, pageOf, useQuery } from "../location";
import { Badge, Card, Empty, Loaded, Notice, Pager, Search, Table, Title, type Tone } from "../parts/basics";
import { DeleteFleet } from "../parts/delete-application";
import { RecentEvents } from "../parts/events";
import { FleetSteps, RollBack, SiteStep } from "../parts/fleet-steps";
import { useRights } from "../session";
import { moment, sentence, some, words } from "../text";

const LIMIT = 25;
const INTERVAL_MS = 2_000;
/** The states of sites, the exceptions first. */
const STATES: Record<string, Tone> = {
  failed: "bad",
  blocked: "bad",
  leaving: "warn",
  offline: "warn",
  starting: "busy",
  outdated: "plain",
  ready: "good",
};
const PHASES: Record<Api["FleetPhase"], Tone> = {
  running: "good",
  progressing: "busy",
  paused: "warn",
  stalled: "bad",
};

type Props = { fleet: Api["Fleet"] };

/** A fleet that only waits for offline sites or for a prune keeps serving. */
function toneOf({ phase, counts }: Api["Fleet"]): Tone {
  const hasFault = counts.failed || counts.blocked || counts.starting;
  return phase === "stalled" && !hasFault ? "warn" : PHASES[phase];
}

const Counts = ({ fleet }: Props) => (
  <div class="row">
    {Object.entries(STATES)
      .filter(([state]) => fleet.counts[state])
      .map(([state, tone]) => (
        <Badge key={state} tone={tone}>
          {fleet.counts[state]} {state}
        </Badge>
      ))}
  </div>
);

export function Fleets() {
  const list = usePoll(
    (signal, consistent) => body(api.GET("/v1/fleets", { signal, params: { query: { consistent } } })),
    [],
    INTERVAL_MS,
  );
  return (
    <>
      <Title text="Fleets" />
      <div class="card">
        <Loaded from={list}>
          {({ items }) =>
            items.length === 0 ? (
              <Empty>No goal has spec.fleet.</Empty>
            ) : (
              <ul class="list">
                {items.map((it) => (
                  <li key={it.name}>
                    <div class="title">
                      <div class="row">
                        <a href={fleetPageOf(it.name)}>{it.name}</a>
                        <Badge tone={toneOf(it)}>{it.phase}</Badge>
                        <span class="muted">revision {it.revision}</span>
                      </div>
                      <Counts fleet={it} />
                    </div>
                    <p class="muted">{sentence(it.undone ?? it.message)}.</p>
                  </li>
                ))}
              </ul>
            )
          }
        </Loaded>
      </div>
    </>
  );
}

export function Fleet({ name }: { name: string }) {
  const path = parts(name);
  const polled = usePoll(
    (signal, consistent) =>
      body(api.GET("/v1/fleets/{namespace}/{name}", { signal, params: { path, query: { consistent } } })),
    [name],
    INTERVAL_MS,
  );
  const { changes, inspects } = useRights(name);
  return (
    <>
      <Title
        text={path.name}
        above={
          <>
            <a href="/ui/fleets">Fleets</a> / {path.namespace}
          </>
        }
      >
        {changes && polled.data && (
          <>
            <FleetSteps fleet={polled.data} />
            <a class="button" href={`/ui/deploy?application=${name}`}>
              Goal
            </a>
            <DeleteFleet fleet={polled.data} />
          </>
        )}
      </Title>
      <Loaded from={polled}>
        {(fleet) => (
          <>
            {fleet.undone && <Notice tone="warn">{sentence(fleet.undone)}.</Notice>}
            <Notice tone={toneOf(fleet)}>{sentence(fleet.message)}.</Notice>
            <Sites fleet={fleet} />
            <Revisions fleet={fleet} />
            {/* The events of many members would crowd out those of the rollout. */}
            {inspects && <RecentEvents workload={name} q=" rollout_" />}
          </>
        )}
      </Loaded>
    </>
  );
}

function Sites({ fleet }: Props) {
  const {
    query: { q = "" },
    offset,
  } = useQuery();
  const { changes } = useRights(fleet.name);
  const terms = q.toLowerCase().split(/\s+/);
  const matches = ({ cluster, state, reason, pinned }: Api["FleetSite"]) => {
    const text = [cluster, state, reason, pinned ? "pinned" : ""].join(" ").toLowerCase();
    return terms.every((it) => text.includes(it));
  };
  const rank = (it: Api["FleetSite"]) => Object.keys(STATES).indexOf(it.state);
  // Outside a rollout, a site's wave is that of an earlier one.
  const hasWaves = fleet.wave != null;
  const sites = fleet.sites
    .filter(matches)
    .sort((a, b) => rank(a) - rank(b) || (hasWaves ? (a.wave ?? 0) - (b.wave ?? 0) : 0));
  return (
    <Card title="Sites" aside={<Search label="Filter by name or state" />}>
      <Counts fleet={fleet} />
      {sites.length === 0 ? (
        <Empty>No site matches.</Empty>
      ) : (
        <Table columns={["Site", "State", "Revision", ...(hasWaves ? ["Wave"] : []), ...(changes ? ["Action"] : [])]}>
          {sites.slice(offset, offset + LIMIT).map((it) => (
            <tr key={it.cluster}>
              <td class="nowrap">
                {it.revision == null ? it.cluster : <a href={pageOf(it.application)}>{it.cluster}</a>}
              </td>
              <td class="prose">
                <Badge tone={STATES[it.state] ?? "plain"}>{it.state}</Badge>{" "}
                <span class="muted">
                  {it.offline_since_ms != null
                    ? `since ${moment(it.offline_since_ms)}; it keeps what it runs, and catches up when it returns`
                    : it.reason}
                </span>
              </td>
              <td class="nowrap">
                {it.revision ?? "–"} {it.pinned && <Badge tone="warn">pinned</Badge>}
              </td>
              {hasWaves && <td>{it.wave ?? "–"}</td>}
              {changes && (
                <td>
                  <SiteStep fleet={fleet} site={it} />
                </td>
              )}
            </tr>
          ))}
        </Table>
      )}
      <Pager total={sites.length} limit={LIMIT} />
    </Card>
  );
}

function Revisions({ fleet }: Props) {
  const { changes } = useRights(fleet.name);
  return (
    <Card title="Revisions">
      <Table columns={["Revision", "State", "Changed", "Waves", ...(changes ? ["Action"] : [])]}>
        {[...fleet.revisions].reverse().map((it) => (
          <tr key={it.revision}>
            <td class="nowrap">
              {it.revision} {it.revision === fleet.revision && <Badge tone="busy">in force</Badge>}
              <p class="muted">{moment(it.since_ms)}</p>
            </td>
            <td class="prose">
              <Badge tone={it.reason ? "warn" : "plain"}>{words(it.state)}</Badge>{" "}
              <span class="muted">{it.reason}</span>
            </td>
            <td class="prose">{it.cause ?? (it.changes?.length ? <code>{some(it.changes)}</code> : "–")}</td>
            <td class="prose">
              {it.verdicts.map(({ wave, basis, text }) => (
                <p key={wave}>
                  <Badge tone={["calls", "check"].includes(basis) ? "good" : "warn"}>wave {wave}</Badge> {text}
                </p>
              ))}
            </td>
            {changes && (
              <td>
                {it.state === "finished" && it.revision !== fleet.revision && (
                  <RollBack fleet={fleet} revision={it.revision} />
                )}
              </td>
            )}
          </tr>
        ))}
      </Table>
    </Card>
  );
}

// An application's services, their clusters, and the calls between them.

import { useMemo } from "preact/hooks";
import type { Api } from "../api/client";
import { BOX, layOut, type Point } from "../layout";
import { pageOf, useQuery } from "../location";
import { calls, counted, serviceOf, short, words } from "../text";
import { type Tone, useWidth } from "./basics";
import { isTroubled, type LinkFigures, LinkTable, linksOf } from "./link-figures";
import { isRunning } from "./migrations";
import { Zoom } from "./zoom";

/** A long name is cut before its last word or characters, since names often differ only at the end. */
const NAME_TAIL = /(?<=-)[^-]{4,9}$|.{0,7}$/;
const MAX_CLUSTERS = 2;
/** The layout follows the width in these steps, so that resizing a window seldom repeats it. */
const WIDTH_STEP = 50;

type Status = Api["ApplicationStatus"];

export function ServiceGraph({ status }: { status: Status }) {
  const [element, available] = useWidth();
  return (
    <div ref={element} class="stack">
      {available > 0 && <Graph status={status} available={available} />}
    </div>
  );
}

function Graph({ status, available }: { status: Status; available: number }) {
  const { query, set } = useQuery();
  const names = status.services.map((it) => it.name);
  const shape: Parameters<typeof layOut> = [
    names,
    status.links.map((it): [string, string] => [it.from, it.to]).sort(),
    available - (available % WIDTH_STEP),
  ];
  const layout = useMemo(() => layOut(...shape), [JSON.stringify(shape)]);
  const chosen = names.find((it) => short(it) === query.service);
  const links = linksOf(status);
  const own = links.filter((it) => it.from === chosen || it.to === chosen);
  const undrawn = links.length - layout.lines.size;
  const caption = chosen ? (
    <div class="spread">
      <a class="button primary" href={pageOf(chosen)}>
        Open {short(chosen)}
      </a>
      <button type="button" onClick={() => set({ service: undefined })}>
        Clear
      </button>
    </div>
  ) : (
    <Legend />
  );
  return (
    <>
      <Zoom size={layout} available={available} caption={caption}>
        <svg aria-hidden="true">
          {[...new Set([...own, ...links])].reverse().map((it) => {
            const line = layout.lines.get(it.key);
            return (
              line && (
                <g key={it.key} class={`call ${it.health} ${own.includes(it) ? "chosen" : chosen ? "faded" : ""}`}>
                  <path d={line.path} />
                  <path d={line.arrow} />
                </g>
              )
            );
          })}
        </svg>
        {status.services.map((it) => (
          <ServiceBox
            key={it.name}
            service={it}
            status={status}
            centre={layout.centres.get(it.name) as Point}
            chosen={chosen}
            links={it.name === chosen ? [] : own.filter(({ from, to }) => from === it.name || to === it.name)}
          />
        ))}
      </Zoom>
      {undrawn > 0 && <p class="muted">Not drawn: {counted(undrawn, "link")}. Choose a service to list its links.</p>}
      <LinkTable
        title={chosen ? "Its links" : "Failing or slow"}
        links={chosen ? own : links.filter(isTroubled)}
        application={status.name}
      />
    </>
  );
}

const Legend = () => (
  <div class="row muted call-legend">
    {["calling", "idle", "slow", "failing"].map((it) => (
      <span key={it}>
        <svg aria-hidden="true" class={`call ${it}`} width="28" height="8">
          <path d="M2,4 H28" />
        </svg>{" "}
        {it}
      </span>
    ))}
    <span>Choose a service to see its calls.</span>
  </div>
);

const TONES: Record<Api["Severity"], Tone> = { ok: "good", progressing: "busy", warning: "warn", fault: "bad" };

/** The lead's verdict on a service, or its counts while that is good or only about its calls. */
function summarise({ name, ready, wanted, completed = 0 }: Api["Service"], status: Status): [Tone, string] {
  const { code, severity = "ok" } = status.conditions?.find((it) => it.name === name) ?? {};
  if (code === "offline") return ["warn", code];
  const tone = severity === "ok" && wanted === 0 ? "plain" : TONES[severity];
  if (code && severity !== "ok" && !["degraded", "not_measured"].includes(code)) return [tone, words(code)];
  return [tone, completed && !ready ? `${completed} completed` : `${ready} ready`];
}

interface BoxProps {
  service: Api["Service"];
  status: Status;
  centre: Point;
  chosen?: string;
  /** The links between this service and the chosen one. Their figures replace the box's last lines. */
  links: LinkFigures[];
}

function ServiceBox({ service, status, centre, chosen, links }: BoxProps) {
  const { set } = useQuery();
  const [name, isChosen] = [short(service.name), service.name === chosen];
  const [tone, state] = summarise(service, status);
  const load = status.loads.find((it) => it.service === service.name);
  const refused = status.refusals
    .filter((it) => it.service === service.name)
    .reduce((sum, it) => sum + it.milli_packets_s, 0);
  const alarm = refused > 0 ? "refused" : load?.degraded ? "degraded" : load?.saturation && "saturated";
  const move = status.migrations.find((it) => isRunning(it) && serviceOf(it.slot) === service.name);
  const way = move && (move.from === move.to ? `replacing in ${move.to}` : `${move.from} → ${move.to}`);
  const label = [
    `${name} in ${service.clusters.join(", ") || "no cluster"}: ${state}`,
    way,
    refused > 0 ? `${calls(refused)} refused` : alarm,
  ]
    .filter(Boolean)
    .join(", ");
  const isFaded = chosen && !isChosen && links.length === 0;
  return (
    <button
      type="button"
      class={`node ${alarm && tone !== "bad" ? "warn" : tone} ${move ? "moving" : ""} ${isFaded ? "faded" : ""}`}
      style={{ left: `${centre.x}px`, top: `${centre.y}px`, width: `${BOX.width}px`, height: `${BOX.height}px` }}
      title={label}
      aria-pressed={isChosen}
      onClick={() => set({ service: isChosen ? undefined : name })}
      onKeyDown={(it) => it.key === "Escape" && set({ service: undefined })}
    >
      <span class="hidden">{name}</span>
      <strong aria-hidden="true">
        <span>{name.slice(0, name.search(NAME_TAIL))}</span>
        {name.slice(name.search(NAME_TAIL))}
      </strong>
      {links.length < 2 && (
        <span class="spread">
          <span class="dot">{state}</span>
          {alarm ? (
            <b>{alarm}</b>
          ) : (
            tone === "good" && load?.cpu_percent != null && <span class="muted">{load.cpu_percent}% CPU</span>
          )}
        </span>
      )}
      {links.map(({ key, from, health, rate, failures, median, isUntimed }) => (
        <span key={key} class={`call ${health} chosen`}>
          {from === chosen ? "in:" : "out:"}{" "}
          {[rate, health === "failing" ? failures : !isUntimed && median].filter(Boolean).join(" · ") || "not measured"}
        </span>
      ))}
      {links.length === 0 && (way ? <b class="busy">{way}</b> : <Clusters names={service.clusters} status={status} />)}
    </button>
  );
}

const Clusters = ({ names, status }: { names: string[]; status: Status }) => (
  <span class="places muted">
    {names.slice(0, MAX_CLUSTERS).map((name) => (
      <span key={name} class={status.clusters.find((it) => it.name === name)?.tier ?? "plain"}>
        {name}
      </span>
    ))}
    {names.length > MAX_CLUSTERS && `+${names.length - MAX_CLUSTERS}`}
    {names.length === 0 && "no cluster"}
  </span>
);

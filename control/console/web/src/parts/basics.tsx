// The small pieces that every page is made of.

import type { ComponentChildren } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Polled } from "../api/poll";
import { useQuery } from "../location";
import { figure, moment, sentence } from "../text";

export type Tone = "good" | "warn" | "bad" | "busy" | "plain";
type Parent = { children?: ComponentChildren };

export const Badge = ({ tone, children }: Parent & { tone: Tone }) => <span class={`badge ${tone}`}>{children}</span>;
export const Empty = ({ children }: Parent) => <p class="empty">{children}</p>;

export function Notice({ tone, children }: Parent & { tone: Tone }) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {children}
    </div>
  );
}

export function Warnings({ of }: { of?: string[] }) {
  return (
    <>
      {[...new Set(of)].map((it) => (
        <Notice key={it} tone="warn">
          {it}
        </Notice>
      ))}
    </>
  );
}

type Counts = { ready: number; wanted: number; completed?: number; offline_since_ms?: number | null };

export function Readiness({ of }: { of: Counts }) {
  if (of.offline_since_ms != null) return <Badge tone="warn">offline since {moment(of.offline_since_ms)}</Badge>;
  const done = of.ready + (of.completed ?? 0);
  const tone = of.wanted === 0 ? "plain" : done >= of.wanted ? "good" : done > 0 ? "warn" : "bad";
  return (
    <Badge tone={tone}>
      {done}/{of.wanted} {of.completed && !of.ready ? "completed" : "ready"}
    </Badge>
  );
}

export function Title({ text, above, children }: Parent & { text: string; above?: ComponentChildren }) {
  useEffect(() => {
    document.title = `${text} · Weft`;
  }, [text]);
  return (
    <div class="title">
      <div>
        {above && <p class="muted">{above}</p>}
        <h1>{text}</h1>
      </div>
      <div class="row">{children}</div>
    </div>
  );
}

export function Card({ title, aside, children }: Parent & { title: string; aside?: ComponentChildren }) {
  return (
    <section class="card" aria-label={title}>
      <div class="title">
        <h2>{title}</h2>
        {aside}
      </div>
      {children}
    </section>
  );
}

export function Stat({ label, value, unit, children }: Parent & { label: string; value: string; unit?: string }) {
  return (
    <div class="card stat">
      <span class="muted">{label}</span>
      <strong>
        {value} <small>{unit}</small>
      </strong>
      {children && <span class="muted">{children}</span>}
    </div>
  );
}

function Scroller({ children }: Parent) {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: a keyboard must be able to scroll it
    <div class="scroller" tabIndex={0}>
      {children}
    </div>
  );
}

export function Table({ columns, children }: Parent & { columns: string[] }) {
  return (
    <Scroller>
      <table>
        <thead>
          <tr>
            {columns.map((it) => (
              <th key={it}>{it}</th>
            ))}
          </tr>
        </thead>
        <tbody>{children}</tbody>
      </table>
    </Scroller>
  );
}

/** Draws the last answer, or says why there is none. */
export function Loaded<T>({ from, children }: { from: Polled<T>; children: (data: T) => ComponentChildren }) {
  if (from.data && !(from.isOutdated && from.error)) return <>{children(from.data)}</>;
  return from.error ? <Notice tone="bad">{sentence(from.error.message)}</Notice> : <Empty>Loading…</Empty>;
}

export function Search({ label }: { label: string }) {
  const { query, set } = useQuery();
  return (
    <input
      type="search"
      aria-label={label}
      placeholder={label}
      maxLength={100}
      value={query.q ?? ""}
      onInput={(it) => set({ q: it.currentTarget.value, offset: 0 })}
    />
  );
}

export function Pager({ total, limit, of = "" }: { total: number; limit: number; of?: string }) {
  const { offset, set } = useQuery();
  if (total <= limit && offset === 0) return null;
  return (
    <div class="row pager">
      <span class="muted">
        {figure(Math.min(offset + 1, total))}–{figure(Math.min(offset + limit, total))} of {figure(total)} {of}
      </span>
      <button type="button" disabled={offset === 0} onClick={() => set({ offset: Math.max(0, offset - limit) })}>
        Previous
      </button>
      <button type="button" disabled={offset + limit >= total} onClick={() => set({ offset: offset + limit })}>
        Next
      </button>
    </div>
  );
}

/** Links that set one parameter of the URL. The first choice is the default. */
export function Tabs({ parameter, choices }: { parameter: string; choices: string[] }) {
  const { query, href } = useQuery();
  return (
    <nav class="tabs" aria-label={sentence(parameter)}>
      {choices.map((it) => (
        <a
          key={it}
          href={href({ [parameter]: it })}
          aria-current={it === (query[parameter] ?? choices[0]) ? "true" : undefined}
        >
          {sentence(it)}
        </a>
      ))}
    </nav>
  );
}

/** A reference for an element, and that element's width. */
export function useWidth() {
  const element = useRef<HTMLDivElement>(null);
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const measure = () => setWidth(element.current?.clientWidth ?? 0);
    const observer = new ResizeObserver(() => requestAnimationFrame(measure));
    if (element.current) observer.observe(element.current);
    measure();
    return () => observer.disconnect();
  }, []);
  return [element, width] as const;
}

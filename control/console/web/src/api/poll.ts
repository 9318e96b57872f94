// Polls the routes of a view. Every answer is one page, so the cost does not grow with the mesh as a watch's would, and
// no tab holds on to one of the browser's six connections.

import { useEffect, useRef, useState } from "preact/hooks";
import { type ApiError, asApiError } from "./client";

/** The pause between two requests for data that must show a change within a second. */
export const LIVE_MS = 400;
export const SLOW_MS = 3_000;
/** Longer than a lead waits for a leader. */
const TIMEOUT_MS = 20_000;
const RETRY_MS = 1_000;

export interface Polled<T> {
  /** The last answer. It outlasts a lost connection. */
  data?: T;
  error?: ApiError;
  /** True while `data` answers earlier parameters. */
  isOutdated: boolean;
}

interface Health {
  /** The time at which the data was current. */
  at: number;
  intervalMs: number;
  problem?: string;
}

/** The state of every running poll, for the connection indicator. */
export const polls = new Set<Health>();

type Load<T> = (signal: AbortSignal, consistent: boolean) => Promise<T>;

/** Calls `load` while the tab is visible, and at once when `parameters` change. */
export function usePoll<T extends object>(load: Load<T>, parameters: unknown[], intervalMs: number): Polled<T> {
  const key = JSON.stringify(parameters);
  const isVisible = useVisible();
  const [state, setState] = useState<{ data?: T; error?: ApiError; key?: string }>({});
  const health = useRef<Health>({ at: Date.now(), intervalMs }).current;
  const latest = useRef(load);
  latest.current = load;

  useEffect(() => {
    if (!isVisible) return;
    let request = new AbortController();
    let isStopped = false;
    let timer = 0;
    const poll = async (consistent: boolean) => {
      request = new AbortController();
      const deadline = setTimeout(() => request.abort(), TIMEOUT_MS);
      try {
        const data = await latest.current(request.signal, consistent);
        if (isStopped) return;
        const { stale, age_ms } = data as { stale?: boolean; age_ms?: number | null };
        if (!stale || age_ms != null) health.at = Date.now() - (stale ? (age_ms ?? 0) : 0);
        health.problem = stale ? "the lead does not reach a majority of the leads" : undefined;
        setState({ data, key });
        timer = window.setTimeout(poll, intervalMs, true);
      } catch (thrown) {
        if (isStopped) return;
        const error = asApiError(thrown);
        health.problem = error.isTransient ? error.message : undefined;
        if (!error.isTransient) health.at = Date.now();
        setState((last) => (error.isTransient ? { ...last, error } : { error, key }));
        // Without a majority, a lead still shows its own copy.
        const fallsBack = consistent && error.status === 503;
        timer = window.setTimeout(
          poll,
          fallsBack ? 0 : error.isTransient ? RETRY_MS : Math.max(RETRY_MS, intervalMs),
          !fallsBack,
        );
      } finally {
        clearTimeout(deadline);
      }
    };
    polls.add(health);
    void poll(true);
    return () => {
      isStopped = true;
      polls.delete(health);
      clearTimeout(timer);
      request.abort();
    };
  }, [key, intervalMs, isVisible, health]);

  return { data: state.data, error: state.error, isOutdated: state.key !== key };
}

export function useVisible(): boolean {
  const [isVisible, setVisible] = useState(!document.hidden);
  useEffect(() => {
    const update = () => setVisible(!document.hidden);
    document.addEventListener("visibilitychange", update);
    return () => document.removeEventListener("visibilitychange", update);
  }, []);
  return isVisible;
}

/** The text, once it has stayed the same for `delayMs`. */
export function useDebounced(text: string, delayMs: number): string {
  const [settled, setSettled] = useState(text);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(text), delayMs);
    return () => clearTimeout(timer);
  }, [text, delayMs]);
  return settled;
}

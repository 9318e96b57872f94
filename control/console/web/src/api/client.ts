// The typed client of the control API. The browser adds the cookie.

import createClient from "openapi-fetch";
import type { components, paths } from "./schema";

export type Api = components["schemas"];

/** The storage key of the credential's second half. Cookies reach every port of a host, and storage does not. */
export const SESSION_KEY = "weft-key";
export const SESSION_PATH = "/auth/session";

interface Login {
  logged_in: boolean;
  methods: string[];
  reason?: string;
}

/** The event that follows a 401. */
export const LOGGED_OUT = "weft-logged-out";

export class ApiError extends Error {
  /** The status is 0 if there was no response. */
  constructor(
    readonly status: number,
    problem: Api["Problem"],
  ) {
    super(describe(problem));
  }

  /** True if the same request may succeed later. */
  get isTransient(): boolean {
    return [0, 408, 429].includes(this.status) || this.status >= 500;
  }
}

function describe({ field, error, hint, more = [] }: Api["Problem"]): string {
  // The refusals of the Knowledge Base begin with their field.
  const text = field && !error.startsWith(`${field}: `) ? `${field}: ${error}` : error;
  return [hint ? `${text} (${hint})` : text, ...more.map(describe)].join("\n");
}

export function asApiError(error: unknown): ApiError {
  if (error instanceof ApiError) return error;
  const isNetwork = error instanceof TypeError || error instanceof DOMException;
  return new ApiError(0, { error: isNetwork ? "the server does not answer" : String(error) });
}

let pendingSession: Promise<Login> | undefined;

/** Asks for the session, which renews it if need be. All tabs take turns, since a refresh token may count only once. */
export function readSession(): Promise<Login> {
  const read = async (): Promise<Login> => (await send(new Request(SESSION_PATH))).json();
  const inTurn = async () => (navigator.locks ? await navigator.locks.request(SESSION_PATH, read) : await read());
  pendingSession ??= inTurn().finally(() => {
    pendingSession = undefined;
  });
  return pendingSession;
}

/** Sends a request, and throws unless it succeeds. */
export async function send(request: Request): Promise<Response> {
  request.headers.set("X-Weft-Console", localStorage.getItem(SESSION_KEY) ?? "1");
  let response = await fetch(request.clone());
  if (response.status === 401 && request.url.includes("/v1/")) {
    if ((await readSession()).logged_in) response = await fetch(request);
    if (response.status === 401) dispatchEvent(new Event(LOGGED_OUT));
  }
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({ error: `the server answered ${response.status}` }));
  throw new ApiError(response.status, problem);
}

export const api = createClient<paths>({ fetch: send });

/** The body of a response. `send` has thrown for all that have none. */
export async function body<T>(response: Promise<{ data?: T }>): Promise<T> {
  return (await response).data as T;
}

/** The headers of a change, which let it be retried at another lead. */
export function idempotent(): Record<string, string> {
  return { "Idempotency-Key": crypto.randomUUID() };
}

/** True for a cluster that the leads do not hear. */
export const isSilent = (state: Api["ClusterHealth"]) => state === "lost" || state === "offline";

/** The parts of `namespace/application[/service[#instance]]`, as path parameters. */
export function parts(name: string) {
  const [namespace = "", application = "", service = "", instance = "0"] = name.split(/[/#]/);
  return { namespace, application, name: application, service, instance: Number(instance) };
}

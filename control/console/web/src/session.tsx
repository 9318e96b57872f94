// Logging in and out, and the caller's role.

import { type ComponentChildren, createContext } from "preact";
import { useContext, useEffect, useState } from "preact/hooks";
import {
  type Api,
  api,
  asApiError,
  body,
  LOGGED_OUT,
  parts,
  readSession,
  SESSION_KEY,
  SESSION_PATH,
  send,
} from "./api/client";
import { Notice } from "./parts/basics";

interface Session {
  caller?: Api["Caller"];
  methods: string[];
  reason?: string;
}

const Caller = createContext<Api["Caller"]>({ name: "", role: "viewer", namespaces: [] });

export const useCaller = () => useContext(Caller);

/** The caller's rights on an application or a service. The lead enforces them; they only hide what would fail. */
export function useRights(name: string) {
  const { role, namespaces } = useCaller();
  const changes = role === "admin" || namespaces.includes(parts(name).namespace);
  return { changes, inspects: changes || role === "viewer" };
}

export async function logOut(): Promise<void> {
  await send(new Request(SESSION_PATH, { method: "DELETE" }));
  localStorage.removeItem(SESSION_KEY);
  // Nothing of the session stays in memory.
  location.reload();
}

async function logIn(token: string): Promise<undefined> {
  const headers = { "Content-Type": "application/json" };
  const response = await send(new Request(SESSION_PATH, { method: "POST", headers, body: JSON.stringify({ token }) }));
  if (response.status === 200) localStorage.setItem(SESSION_KEY, (await response.json()).key);
}

async function open(token: string | null): Promise<Session> {
  const refusal = token ? await logIn(token).catch((error) => asApiError(error).message) : undefined;
  try {
    const { logged_in, methods, reason } = await readSession();
    return { methods, reason: refusal ?? reason, caller: logged_in ? await body(api.GET("/v1/whoami")) : undefined };
  } catch (error) {
    return { methods: [], reason: asApiError(error).message };
  }
}

/** Takes the code of `weft ui` out of the address bar. */
function takeCode(): string | null {
  const code = new URLSearchParams(location.hash.slice(1)).get("login");
  if (code) history.replaceState(null, "", location.pathname + location.search);
  return code;
}

export function Authenticated({ children }: { children: ComponentChildren }) {
  const [session, setSession] = useState<Session>();
  const [token, setToken] = useState("");
  useEffect(() => {
    let isOpening = false;
    const refresh = async () => {
      if (isOpening) return;
      isOpening = true;
      setSession(await open(takeCode()));
      isOpening = false;
    };
    void refresh();
    addEventListener(LOGGED_OUT, refresh);
    addEventListener("hashchange", () => location.hash.includes("login=") && refresh());
  }, []);

  if (session?.caller) return <Caller.Provider value={session.caller}>{children}</Caller.Provider>;
  const submit = (event: Event) => {
    event.preventDefault();
    void open(token.trim()).then(setSession);
    setToken("");
  };
  return (
    <main class="login card">
      <img src="/ui/icon.svg" alt="" width="44" height="44" />
      <h1>{session ? "Log in to Weft" : "Connecting…"}</h1>
      {session?.reason && <Notice tone="bad">{session.reason}</Notice>}
      {session?.methods.includes("link") && (
        <p>
          Open the last link that <code>weft ui</code> printed. Each link works once.
        </p>
      )}
      {session?.methods.includes("oidc") && (
        <a class="button primary" href={`/auth/oidc?next=${encodeURIComponent(location.pathname + location.search)}`}>
          Log in with single sign-on
        </a>
      )}
      {session?.methods.includes("token") && (
        <form class="stack" onSubmit={submit}>
          <label>
            Token
            <input
              type="password"
              required
              autocomplete="off"
              value={token}
              onInput={(it) => setToken(it.currentTarget.value)}
            />
          </label>
          <button type="submit" class="primary">
            Log in
          </button>
          <p class="muted">
            An admin creates one with <code>weft token create</code>.
          </p>
        </form>
      )}
      {session?.methods.length === 0 && (
        <button type="button" onClick={submit}>
          Try again
        </button>
      )}
    </main>
  );
}

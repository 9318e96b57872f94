// Text fields that suggest names. The lead filters them.

import { useId, useState } from "preact/hooks";
import { api, body } from "../api/client";
import { usePoll } from "../api/poll";
import { useQuery } from "../location";

const REFRESH_MS = 30_000;

/** Sets the parameter `application` once the text is a name or empty. */
export function ApplicationPicker() {
  const { query, set } = useQuery();
  const [draft, setDraft] = useState<string>();
  const q = draft ?? query.application ?? "";
  const id = useId();
  const { data } = usePoll(
    (signal, consistent) =>
      body(api.GET("/v1/applications", { signal, params: { query: { q, limit: 20, consistent } } })),
    [q],
    REFRESH_MS,
  );
  const choose = (application: string) => {
    setDraft(undefined);
    set({ application, offset: 0 });
  };
  const type = (text: string) =>
    text === "" || data?.items.some((it) => it.name === text) ? choose(text) : setDraft(text);
  return (
    <>
      <input
        type="search"
        list={id}
        aria-label="Application"
        placeholder="All applications"
        value={q}
        onInput={(it) => type(it.currentTarget.value)}
        onChange={(it) => choose(it.currentTarget.value.trim())}
      />
      <datalist id={id}>
        {data?.items.map((it) => (
          <option key={it.name} value={it.name} />
        ))}
      </datalist>
    </>
  );
}

export function ClusterPicker({ name, except }: { name: string; except?: string }) {
  const [q, setText] = useState("");
  const id = useId();
  const { data } = usePoll(
    (signal, consistent) => body(api.GET("/v1/overview", { signal, params: { query: { q, consistent } } })),
    [q],
    REFRESH_MS,
  );
  const clusters = data?.clusters.filter((it) => it.state === "ready" && it.name !== except);
  return (
    <>
      <label>
        To cluster
        <input
          name={name}
          list={id}
          required
          autocomplete="off"
          value={q}
          onInput={(it) => setText(it.currentTarget.value)}
        />
      </label>
      <datalist id={id}>
        {clusters?.map((it) => (
          <option key={it.name} value={it.name} label={`${it.tier} · ${it.region}`} />
        ))}
      </datalist>
    </>
  );
}

// The steps of `weft plan -f` and `weft apply -f`, through the API.

import { type Api, ApiError, api, body, idempotent, parts, send } from "./client";

export interface Review {
  converted: Api["Converted"];
  /** Absent if the files have mistakes. */
  plan?: Api["Plan"];
}

export const storedGoal = async (name: string) =>
  (await body(api.GET("/v1/applications/{namespace}/{name}/goal", { params: { path: parts(name) } }))).text;

/** Throws if somebody has changed the goal, whose change an edit of the old text would undo. */
export async function checkUnchanged(name: string, text: string): Promise<void> {
  if ((await storedGoal(name)) !== text)
    throw new ApiError(409, {
      error: `The goal of ${name} has changed since you opened it`,
      hint: "copy your edits, and load it again",
    });
}

export async function review(
  files: { name: string; text: string }[],
  name: string,
  namespace: string,
): Promise<Review> {
  const request = { files, name: name || undefined, namespace: namespace || undefined };
  const converted = await body(api.POST("/v1/convert", { body: request }));
  if (converted.goal == null) return { converted };
  if (converted.format === "goal" && (name || namespace)) {
    throw new ApiError(400, {
      error: "A goal file names itself: edit its metadata, and empty the fields Name and Namespace.",
    });
  }
  // Two nameless projects would replace each other.
  if (!name && converted.format !== "goal" && converted.applications.some((it) => /\/(pasted|uploaded)$/.test(it))) {
    throw new ApiError(400, { error: "These files do not name their application: fill in the field Name." });
  }
  const plan = await body(
    api.POST("/v1/plan", { params: { query: { limit: 20, limit_ms: 5_000 } }, body: { goals: converted.goal } }),
  );
  const writable = await writableSecrets(converted);
  const secrets = converted.secrets.map((it) =>
    writable.includes(it)
      ? `the secret ${it.namespace}/${it.name} will be set; a new value updates the services that use it`
      : `the secret ${it.namespace}/${it.name} keeps its value, because another application uses it too`,
  );
  return { converted, plan: { ...plan, warnings: [...(plan.warnings ?? []), ...secrets] } };
}

/** The secrets that no other application uses. Taking over another's secret is refused. */
async function writableSecrets({ secrets, applications }: Api["Converted"]) {
  if (secrets.length === 0) return [];
  const stored = await body(api.GET("/v1/secrets"));
  const isOwn = (service: string) => applications.some((it) => service.startsWith(`${it}/`));
  return secrets.filter(({ namespace, name }) => {
    const users = stored.items.find((it) => it.namespace === namespace && it.name === name)?.services ?? [];
    if (users.length > 0 && !users.some(isOwn)) {
      throw new ApiError(409, {
        error: `the secret ${namespace}/${name} belongs to ${users[0]}`,
        hint: "choose another name or namespace",
      });
    }
    return users.every(isOwn);
  });
}

export async function apply(converted: Api["Converted"]): Promise<void> {
  const post = (path: string, type: string, body: BodyInit) =>
    send(new Request(path, { method: "POST", headers: { ...idempotent(), "Content-Type": type }, body }));
  // A secret's old value cannot be had back, and the plan may be old.
  if (converted.secrets.length > 0)
    await post("/v1/applications?dry_run=true", "application/yaml", converted.goal ?? "");
  for (const secret of await writableSecrets(converted)) {
    const value = Uint8Array.from(atob(secret.value_base64), (it) => it.charCodeAt(0));
    // Compose projects and manifests are one application. Any further one gets its values at once.
    const query = `application=${converted.applications[0]?.split("/")[1]}`;
    await post(`/v1/secrets/${secret.namespace}/${secret.name}?${query}`, "application/octet-stream", value);
  }
  await post("/v1/applications", "application/yaml", converted.goal ?? "");
}

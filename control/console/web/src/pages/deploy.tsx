import { useEffect, useState } from "preact/hooks";
import { useLocation } from "preact-iso/router";
import { asApiError } from "../api/client";
import { apply, checkUnchanged, type Review, review, storedGoal } from "../api/deploy";
import { fleetPageOf, pageOf, useQuery } from "../location";
import { Action, changeFailure } from "../parts/action";
import { Badge, Card, Empty, Notice, Title } from "../parts/basics";
import { Editor, toneOf } from "../parts/editor";
import { Plan } from "../parts/plan";
import { useCaller } from "../session";
import { decode } from "../text";

/** Above the lead's limit, which has the better message. It only keeps the tab alive. */
const MAX_FILE_BYTES = 16 << 20;
const GOAL_FILE = /^[{ ]*"?apiVersion"?: *["']?weft\.dev\//m;
const SEVERITIES = ["error", "warning", "note"];

interface Draft {
  files: { name: string; text: string }[];
  name: string;
  namespace: string;
  /** The text of the stored goal from which it began. */
  stored?: string;
}
const EMPTY: Draft = { files: [{ name: "pasted.yaml", text: "" }], name: "", namespace: "" };

/** Drafts by application outlast other pages and an expired session. They may hold secrets, so they are not stored. */
const unapplied = new Map<string, Draft>();
const isEdited = (draft: Draft) => draft.files.some((it) => it.text !== (draft.stored ?? ""));
addEventListener("beforeunload", (event) => [...unapplied.values()].some(isEdited) && event.preventDefault());

async function read(file: File) {
  if (file.size > MAX_FILE_BYTES) throw new Error(`${file.name} is larger than 16 MiB`);
  try {
    return { name: file.name, text: decode(new Uint8Array(await file.arrayBuffer())) };
  } catch {
    throw new Error(`${file.name} is not a text file in UTF-8 or UTF-16: save it as UTF-8, or use weft apply`);
  }
}

export function Deploy() {
  const { application = "" } = useQuery().query;
  if (useCaller().role === "viewer") return <Title text="Deploy">A viewer cannot deploy.</Title>;
  return <Form key={application} application={application} />;
}

/** Edits the stored goal of `application`, or new files if that is empty. */
function Form({ application }: { application: string }) {
  const { route } = useLocation();
  const [draft, redraw] = useState(unapplied.get(application) ?? EMPTY);
  const setDraft = (next: Draft) => {
    unapplied.set(application, next);
    redraw(next);
  };
  const [shown, show] = useState<{ file?: string; cursor?: { line: number } }>({});
  const [last, setLast] = useState<{ draft: Draft; review?: Review; failure?: string }>();
  const [isBusy, setBusy] = useState(false);
  const load = async () => {
    const text = await storedGoal(application);
    setDraft({ ...EMPTY, files: [{ name: "goal.yaml", text }], stored: text });
    setLast(undefined);
  };
  useEffect(() => {
    if (application && !isEdited(draft)) attempt(load(), (it) => asApiError(it).message);
  }, []);

  const file = draft.files.find((it) => it.name === shown.file) ?? draft.files[0];
  // A goal file has its name and its namespace in its metadata.
  const isNamed = draft.files.every((it) => GOAL_FILE.test(it.text));
  const [name, namespace] = isNamed ? ["", ""] : [draft.name, draft.namespace];
  // Only the text that was planned can be applied.
  const current = last?.draft === draft ? last.review : undefined;
  const notes = [...(last?.review?.converted.notes ?? [])].sort(
    (a, b) => SEVERITIES.indexOf(a.severity) - SEVERITIES.indexOf(b.severity),
  );
  const attempt = (work: Promise<unknown>, describe: (error: Error) => string) => {
    setBusy(true);
    void work.catch((error) => setLast({ draft, failure: describe(error) })).finally(() => setBusy(false));
  };
  const add = (list: FileList) =>
    attempt(
      Promise.all([...list].map(read)).then((added) => {
        const kept = draft.files.filter((it) => it.text && !added.some(({ name }) => name === it.name));
        setDraft({ ...draft, files: [...kept, ...added] });
        setLast(undefined);
      }),
      (it) => it.message,
    );
  const rename = (name: string) => {
    if (!name || draft.files.some((it) => it !== file && it.name === name))
      return setLast({ draft, failure: "Each file needs a path of its own." });
    setDraft({ ...draft, files: draft.files.map((it) => (it === file ? { ...it, name } : it)) });
    show({ file: name });
  };
  const drop = (event: DragEvent) => {
    if (!event.dataTransfer?.files.length) return;
    event.preventDefault();
    add(event.dataTransfer.files);
  };
  const plan = (event: Event) => {
    event.preventDefault();
    attempt(
      review(draft.files, name.trim(), namespace.trim()).then((review) => setLast({ draft, review })),
      (it) => asApiError(it).message,
    );
  };
  const commit = ({ converted, plan }: Review) => {
    const [fleet, otherFleet] = plan?.applications.filter((it) => it.fleet) ?? [];
    const [only, second] = converted.applications;
    const checked = draft.stored ? checkUnchanged(application, draft.stored) : Promise.resolve();
    attempt(
      checked
        .then(() => apply(converted))
        .then(() => {
          unapplied.delete(application);
          if (fleet) route(otherFleet ? "/ui/fleets" : fleetPageOf(fleet.name));
          else route(only && !second ? pageOf(only) : "/ui/applications");
        }),
      changeFailure,
    );
  };

  return (
    <>
      {application ? (
        <Title text={`Goal of ${application}`} above="The next apply of its own file replaces these edits">
          {isEdited(draft) && (
            <Action verb="Load again" subject="the stored goal" destroys run={load}>
              <p>Your edits are lost.</p>
            </Action>
          )}
        </Title>
      ) : (
        <Title text="Deploy" above="A goal file, or files for Compose, Kubernetes, Oakestra, QONNECT or CODECO" />
      )}
      <div class="halves">
        <form class="card" onSubmit={plan} onDrop={drop} onDragOver={(it) => it.preventDefault()}>
          <div class="title">
            <div class="row">
              {draft.files.map((it) => (
                <button
                  key={it.name}
                  type="button"
                  class="quiet"
                  aria-pressed={it === file}
                  onClick={() => show({ file: it.name })}
                >
                  {it.name}
                </button>
              ))}
            </div>
            <div class="row">
              {draft.files.length > 1 && (
                <button
                  type="button"
                  onClick={() => setDraft({ ...draft, files: draft.files.filter((it) => it !== file) })}
                >
                  Remove file
                </button>
              )}
              <label class="button">
                Add files
                <input
                  type="file"
                  multiple
                  class="hidden"
                  onChange={({ currentTarget: input }) => {
                    if (input.files?.length) add(input.files);
                    input.value = "";
                  }}
                />
              </label>
            </div>
          </div>
          {draft.files.length > 1 && (
            <label>
              Path of this file, as the others refer to it
              <input
                key={file?.name}
                defaultValue={file?.name}
                onChange={(it) => rename(it.currentTarget.value.trim())}
              />
            </label>
          )}
          <Editor
            text={file?.text ?? ""}
            notes={notes.filter((it) => it.file === file?.name)}
            cursor={shown.cursor}
            onInput={(text) =>
              setDraft({ ...draft, files: draft.files.map((it) => (it === file ? { ...it, text } : it)) })
            }
          />
          <div class="row fields">
            <label>
              Name
              <input
                placeholder="from the file"
                value={name}
                disabled={isNamed}
                onInput={(it) => setDraft({ ...draft, name: it.currentTarget.value })}
              />
            </label>
            <label>
              Namespace
              <input
                placeholder="from the file, or default"
                value={namespace}
                disabled={isNamed}
                onInput={(it) => setDraft({ ...draft, namespace: it.currentTarget.value })}
              />
            </label>
            <button
              type="submit"
              class={current?.plan ? "" : "primary"}
              disabled={isBusy || draft.files.every((it) => !it.text.trim())}
            >
              Plan
            </button>
            <button
              type="button"
              class="primary"
              disabled={isBusy || !current?.plan}
              onClick={() => current && commit(current)}
            >
              Apply
            </button>
          </div>
        </form>
        <div class="stack" aria-busy={isBusy}>
          {last?.failure && <Notice tone="bad">{last.failure}</Notice>}
          {!current && (
            <div class="card">
              <Empty>The plan shows where each instance would run, and what that costs.</Empty>
            </div>
          )}
          {current?.plan && <Plan plan={current.plan} />}
          {notes.length > 0 && (
            <Card title={notes[0]?.severity === "error" ? "Mistakes" : "Notes on the conversion"}>
              <ul class="list" aria-live="polite">
                {notes.map((it) => (
                  <li key={`${it.file} ${it.line} ${it.message}`}>
                    <Badge tone={toneOf(it)}>{it.severity}</Badge>{" "}
                    <button
                      type="button"
                      class="link"
                      onClick={() => show({ file: it.file, cursor: { line: it.line ?? 1 } })}
                    >
                      {it.file}
                      {it.line != null && `, line ${it.line}`}
                    </button>
                    <p>{it.message}</p>
                  </li>
                ))}
              </ul>
            </Card>
          )}
          {current?.plan && current.converted.format !== "goal" && (
            <details class="card">
              <summary>As a goal file</summary>
              <pre>{current.converted.goal}</pre>
            </details>
          )}
        </div>
      </div>
    </>
  );
}

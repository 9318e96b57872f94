// Follows the output of one instance, across moves and restarts.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { type Api, api, asApiError, body, parts } from "../api/client";
import { useVisible } from "../api/poll";
import { useQuery } from "../location";
import { Card, Empty, Notice, Search } from "./basics";
import { InstanceChoice } from "./explanation";

const TAIL_LINES = 500;
const MAX_CHARACTERS = 200_000;
const REDRAW_MS = 200;
const RETRY_MS = 3_000;
/** Terminal colour codes, and the characters that control a terminal or the direction of text. */
const CONTROLS = /\p{Cc}(?<![\n\t])(?:\[[\d;]*[mK])?|\p{Bidi_Control}/gu;

export function Logs({ instances }: { instances: Api["Binding"][] }) {
  const { query, set } = useQuery();
  const numbers = [...new Set(instances.map((it) => parts(it.slot).instance))];
  const number = Number(query.instance ?? numbers[0] ?? 0);
  const own = instances.filter((it) => parts(it.slot).instance === number);
  const chosen = own.find((it) => it.state === "active") ?? own[0];
  const previous = Boolean(query.previous);
  return (
    <Card
      title={`Logs of instance #${number}`}
      aside={
        <div class="row">
          <label class="row">
            <input type="checkbox" checked={previous} onChange={() => set({ previous: previous ? "" : "true" })} />
            Previous run
          </label>
          <InstanceChoice instances={[...new Set([...numbers, number])]} chosen={number} />
          <Search label="Filter lines" />
        </div>
      }
    >
      {chosen ? (
        <Output
          key={`${chosen.slot} ${chosen.epoch} ${previous}`}
          slot={chosen.slot}
          epoch={chosen.epoch}
          previous={previous}
          filter={query.q ?? ""}
        />
      ) : (
        <Empty>This instance does not run.</Empty>
      )}
    </Card>
  );
}

function Output({ slot, epoch, previous, filter }: { slot: string; epoch: number; previous: boolean; filter: string }) {
  const [text, setText] = useState("");
  const [failure, setFailure] = useState<string>();
  const isVisible = useVisible();
  useEffect(() => {
    if (!isVisible) return;
    const request = new AbortController();
    let received: string | undefined;
    let retry = 0;
    const redraw = setInterval(() => received !== undefined && setText(received), REDRAW_MS);
    const follow = async () => {
      try {
        const params = { path: parts(slot), query: { epoch, previous, follow: !previous, tail: TAIL_LINES } };
        const stream = await body(
          api.GET("/v1/logs/{namespace}/{application}/{service}/{instance}", {
            params,
            signal: request.signal,
            parseAs: "stream",
          }),
        );
        setFailure(undefined);
        let all = "";
        await stream?.pipeThrough(new TextDecoderStream()).pipeTo(
          new WritableStream({
            write(chunk) {
              all = (all + chunk).slice(-MAX_CHARACTERS);
              received = all;
            },
          }),
        );
      } catch (error) {
        if (!request.signal.aborted) setFailure(asApiError(error).message);
      }
      if (!request.signal.aborted && !previous) retry = window.setTimeout(follow, RETRY_MS);
    };
    void follow();
    return () => {
      request.abort();
      clearInterval(redraw);
      clearTimeout(retry);
    };
  }, [slot, epoch, previous, isVisible]);

  const element = useRef<HTMLPreElement>(null);
  const pane = element.current;
  const wasAtEnd = !pane || pane.scrollHeight - pane.scrollTop - pane.clientHeight < 20;
  useLayoutEffect(() => {
    if (wasAtEnd) element.current?.scrollTo(0, element.current.scrollHeight);
  });
  const lines = text
    .replace(CONTROLS, "")
    .split("\n")
    .filter((it) => it.toLowerCase().includes(filter.toLowerCase()));
  return (
    <>
      {failure && <Notice tone="warn">Failed to read the log: {failure}</Notice>}
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: a keyboard must be able to scroll it */}
      <pre class="log" role="log" aria-live="off" tabIndex={0} ref={element}>
        {lines.join("\n") || (text ? "No line matches." : "No output received.")}
      </pre>
    </>
  );
}

// A text area with line numbers, which marks the lines that have notes.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Api } from "../api/client";
import type { Tone } from "./basics";

/** The line height in parts.css. */
const LINE = 20;
/** More than fit into the pane. Only these get an element. */
const VISIBLE_LINES = 60;

export const toneOf = ({ severity }: Api["ConversionNote"]): Tone =>
  severity === "error" ? "bad" : severity === "warning" ? "warn" : "plain";

interface Props {
  text: string;
  /** The worst first. */
  notes: Api["ConversionNote"][];
  /** A new object moves the cursor. */
  cursor?: { line: number };
  onInput: (text: string) => void;
}

export function Editor({ text, notes, cursor, onInput }: Props) {
  const area = useRef<HTMLTextAreaElement>(null);
  const [scroll, setScroll] = useState(0);
  useLayoutEffect(() => {
    if (!cursor || !area.current) return;
    const end = area.current.value.split("\n", cursor.line).join("\n").length;
    area.current.focus();
    area.current.setSelectionRange(end, end);
    area.current.scrollTo(0, (cursor.line - 5) * LINE);
  }, [cursor]);
  const first = Math.floor(scroll / LINE);
  const lines = Array.from(
    { length: text.split("\n", first + VISIBLE_LINES).length - first },
    (_, it) => first + it + 1,
  );
  return (
    <div class="editor">
      <div aria-hidden="true" style={{ top: `${-(scroll % LINE)}px` }}>
        {lines.map((line) => (
          <p key={line} class={notes.filter((it) => it.line === line).map(toneOf)[0]}>
            {line}
          </p>
        ))}
      </div>
      <textarea
        ref={area}
        aria-label="File"
        wrap="off"
        spellcheck={false}
        autocapitalize="off"
        placeholder="Paste a file here, or drop several."
        value={text}
        onInput={(it) => onInput(it.currentTarget.value)}
        onScroll={(it) => setScroll(it.currentTarget.scrollTop)}
      />
    </div>
  );
}

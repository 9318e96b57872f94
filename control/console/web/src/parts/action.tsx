// A button that asks before it changes something, and shows the lead's refusal in place.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { asApiError } from "../api/client";
import { Notice } from "./basics";

interface Props {
  verb: string;
  subject: string;
  /** True if it cannot be undone. */
  destroys?: boolean;
  run: (form: FormData) => Promise<unknown>;
  children: ComponentChildren;
}

export function Action(props: Props) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <button type="button" aria-label={`${props.verb} ${props.subject}`} onClick={() => setOpen(true)}>
        {props.verb}
      </button>
      {isOpen && <Dialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

/** The message for a change that failed. One without an answer may have been made. */
export function changeFailure(thrown: unknown): string {
  const { message, isTransient } = asApiError(thrown);
  return isTransient ? `${message}. The change may have taken effect: check before you repeat it.` : message;
}

function Dialog({ verb, subject, destroys, run, children, onClose }: Props & { onClose: () => void }) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [state, setState] = useState<{ isBusy?: boolean; failure?: string }>({});
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const close = () => dialog.current?.close();
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    setState({ isBusy: true });
    run(new FormData(event.target as HTMLFormElement)).then(close, (it) => setState({ failure: changeFailure(it) }));
  };
  return (
    <dialog
      ref={dialog}
      aria-label={`${verb} ${subject}`}
      onClose={onClose}
      onCancel={(it) => state.isBusy && it.preventDefault()}
    >
      <form class="stack" onSubmit={submit}>
        <h2>
          {verb} {subject}
        </h2>
        {children}
        {state.failure && <Notice tone="bad">{state.failure}</Notice>}
        <div class="row pager">
          <button type="button" disabled={state.isBusy} onClick={close}>
            Cancel
          </button>
          <button type="submit" class={destroys ? "primary danger" : "primary"} disabled={state.isBusy}>
            {verb}
          </button>
        </div>
      </form>
    </dialog>
  );
}

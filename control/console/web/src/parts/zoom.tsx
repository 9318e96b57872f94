// A drawing that fits the available width, and zooms. It pans by scrolling, so keys, touch and focus work as anywhere.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Point } from "../layout";

const [STEP, MAX_SCALE, MIN_HEIGHT] = [1.5, 2, 240];
/** Small print is illegible below this scale. */
const FAR_SCALE = 0.55;
/** A press that moves further is a drag, and no click. */
const DRAG_PX = 4;
const KEYS: Partial<Record<string, number>> = { "+": STEP, "=": STEP, "-": 1 / STEP, "0": 0 };

interface Props {
  size: { width: number; height: number };
  available: number;
  caption: ComponentChildren;
  children: ComponentChildren;
}

export function Zoom({ size: { width, height }, available, caption, children }: Props) {
  const frame = useRef<HTMLElement>(null);
  const gesture = useRef({ dragged: 0, spread: 0 }).current;
  // A scale of 0 follows the fit. The scroll position is that of the last zoom.
  const [view, setView] = useState({ scale: 0, left: 0, top: 0 });
  useLayoutEffect(() => frame.current?.scrollTo(view), [view]);
  const fit = Math.min(1, available / width);
  const scale = Math.max(fit, view.scale);

  /** Keeps one point of the window in place: by default the middle of the frame's visible part. */
  function zoom(factor: number, around?: Point) {
    const outer = frame.current?.getBoundingClientRect();
    const inner = frame.current?.firstElementChild?.getBoundingClientRect();
    if (!outer || !inner) return;
    const x = around?.x ?? outer.x + outer.width / 2;
    const y = around?.y ?? (Math.max(0, outer.top) + Math.min(innerHeight, outer.bottom)) / 2;
    const next = Math.min(MAX_SCALE, scale * factor);
    setView({
      scale: next > fit * 1.001 ? next : 0,
      left: ((x - inner.x) * next) / scale - (x - outer.x),
      top: ((y - inner.y) * next) / scale - (y - outer.y),
    });
  }

  function pinch(event: TouchEvent) {
    const [a, b] = event.touches;
    if (!a || !b) return;
    if (event.cancelable) event.preventDefault();
    const spread = Math.hypot(a.clientX - b.clientX, a.clientY - b.clientY);
    if (event.type === "touchmove" && gesture.spread > 0)
      zoom(spread / gesture.spread, { x: (a.clientX + b.clientX) / 2, y: (a.clientY + b.clientY) / 2 });
    gesture.spread = spread;
  }

  return (
    <div class="zoom">
      <section
        ref={frame}
        class={scale > fit ? "zoom-frame zoomed" : "zoom-frame"}
        style={{ height: `${Math.max(MIN_HEIGHT, Math.ceil(height * fit))}px` }}
        aria-label="Graph"
        // biome-ignore lint/a11y/noNoninteractiveTabindex: a keyboard must be able to scroll it
        tabIndex={0}
        onKeyDown={({ key, ctrlKey, metaKey }) => KEYS[key] !== undefined && !ctrlKey && !metaKey && zoom(KEYS[key])}
        onWheel={(event) => {
          if (!event.ctrlKey && !event.metaKey) return;
          event.preventDefault();
          // A touchpad's pinch sends small deltas, and a wheel's notch 100 or more.
          zoom(Math.exp(Math.max(-25, Math.min(25, -event.deltaY)) / 100), event);
        }}
        onTouchStart={pinch}
        onTouchMove={pinch}
        onPointerDown={() => {
          gesture.dragged = 0;
        }}
        onPointerMove={({ pointerType, pointerId, buttons, movementX, movementY, currentTarget }) => {
          if (pointerType !== "mouse" || buttons !== 1 || scale === fit) return;
          gesture.dragged += Math.hypot(movementX, movementY);
          // The capture also keeps the click from the box on which the drag began.
          if (gesture.dragged > DRAG_PX) currentTarget.setPointerCapture(pointerId);
          currentTarget.scrollBy(-movementX, -movementY);
        }}
      >
        <div style={{ width: `${width * scale}px`, height: `${height * scale}px` }}>
          <div
            class={scale < FAR_SCALE ? "graph far" : "graph"}
            style={{ width: `${width}px`, height: `${height}px`, transform: `scale(${scale})` }}
          >
            {children}
          </div>
        </div>
      </section>
      <div class="title zoom-bar">
        {caption}
        <div class="row">
          <button type="button" aria-label="Zoom out" title="Or Ctrl + wheel" onClick={() => zoom(1 / STEP)}>
            −
          </button>
          <button type="button" aria-label="Zoom in" title="Or Ctrl + wheel" onClick={() => zoom(STEP)}>
            +
          </button>
          <button type="button" onClick={() => zoom(0)}>
            Fit
          </button>
        </div>
      </div>
    </div>
  );
}

// Zooms and pans a drawing. It is a scroll container, so the arrow keys, touch and focus work as they do elsewhere.

import { html, useLayoutEffect, useRef, useState } from "../../ui.js";

const MARGIN = 24;
const HEIGHT_MIN = 300;
const ZOOM_STEP = 1.4;
const ZOOM_MAX = 2;
/** Below this scale, text is illegible, so boxes show only their color. */
const ZOOM_LEGIBLE = 0.35;
/** A drawing that fits only below this scale is hard to read, so it opens on its target at `ZOOM_TARGET`. */
const ZOOM_FITTED_MIN = 0.55;
const ZOOM_TARGET = 0.8;

const middleOf = ({ x, y, width, height }) => ({ x: x + width / 2, y: y + height / 2 });

/** Shows the whole drawing if it is readable or there is no `target`. Otherwise, moves to that box. */
export function Viewport({ width, height, target, footer, children }) {
  const element = useRef(null);
  const [room, setRoom] = useState({ width, height });
  // The point `x`, `y` of the drawing appears at `left`, `top` of the element.
  const [view, setView] = useState(null);
  const fitted = Math.min(1, (room.width - 2 * MARGIN - 1) / width, (room.height - 2 * MARGIN - 1) / height);
  const zoom = view?.zoom ?? fitted;
  const frameHeight = Math.max(HEIGHT_MIN, Math.ceil(height * fitted) + 2 * MARGIN + 1);
  const center = { left: room.width / 2, top: frameHeight / 2 };

  useLayoutEffect(() => {
    const measure = () =>
      setRoom({ width: element.current.offsetWidth, height: Math.max(HEIGHT_MIN, innerHeight * 0.5) });
    // The observed element keeps its height when the frame changes, so this cannot loop.
    const observer = new ResizeObserver(() => requestAnimationFrame(() => element.current && measure()));
    observer.observe(element.current.nextElementSibling);
    measure();
    return () => observer.disconnect();
  }, []);

  const openingView = () => {
    if (!target || fitted >= ZOOM_FITTED_MIN) return null;

    const whole = Math.min((room.width - 2 * MARGIN) / target.width, (frameHeight - 2 * MARGIN) / target.height);
    return { zoom: Math.max(fitted, Math.min(whole, ZOOM_TARGET)), ...middleOf(target) };
  };
  // Moving to another box keeps a readable scale, but a drawing of another size starts over.
  useLayoutEffect(() => {
    const keepsScale = target && view && zoom >= ZOOM_FITTED_MIN;
    setView(keepsScale ? { zoom, ...middleOf(target) } : openingView());
  }, [target]);
  useLayoutEffect(() => setView(openingView()), [width, height, room.width]);
  useLayoutEffect(() => {
    if (!view) return;
    const { x, y, left, top } = { ...center, ...view };
    element.current.scrollTo(MARGIN + x * zoom - left, MARGIN + y * zoom - top);
  }, [view, room]);

  const zoomBy = (factor, { left, top } = center) => {
    const { scrollLeft, scrollTop, firstChild: sheet } = element.current;
    const x = (scrollLeft + left - sheet.offsetLeft - MARGIN) / zoom;
    const y = (scrollTop + top - sheet.offsetTop - MARGIN) / zoom;
    setView({ zoom: Math.max(fitted / ZOOM_STEP, Math.min(ZOOM_MAX, zoom * factor)), x, y, left, top });
  };
  const zoomIn = () => zoomBy(ZOOM_STEP);
  const zoomOut = () => zoomBy(1 / ZOOM_STEP);
  const fit = () => setView(null);
  const onKeyDown = ({ key, ctrlKey, metaKey }) => {
    if (!ctrlKey && !metaKey) ({ "+": zoomIn, "=": zoomIn, "-": zoomOut, 0: fit })[key]?.();
  };
  // Browsers report a pinch on a trackpad as Ctrl and the wheel.
  const onWheel = (event) => {
    if (!event.ctrlKey && !event.metaKey) return;
    event.preventDefault();
    const { x, y } = element.current.getBoundingClientRect();
    const steps = Math.max(-1, Math.min(1, -event.deltaY / 40));
    zoomBy(ZOOM_STEP ** steps, { left: event.clientX - x, top: event.clientY - y });
  };
  const onPointerDown = ({ target, pointerId, pointerType, button }) => {
    if (pointerType === "mouse" && button === 0 && !target.closest("a, button"))
      element.current.setPointerCapture(pointerId);
  };
  const onPointerMove = ({ pointerId, movementX, movementY }) => {
    if (element.current.hasPointerCapture(pointerId)) element.current.scrollBy(-movementX, -movementY);
  };
  const sheet = { width: `${width * zoom}px`, height: `${height * zoom}px`, padding: `${MARGIN}px` };
  const drawing = { width: `${width}px`, height: `${height}px`, transform: `scale(${zoom})` };
  return html`
    <div class="graph" ref=${element} tabindex="0" role="group" aria-label="Graph" data-distant=${zoom < ZOOM_LEGIBLE}
      style=${{ height: `${frameHeight}px` }} ...${{ onKeyDown, onWheel, onPointerDown, onPointerMove }}>
      <div style=${sheet}><div style=${drawing}>${children}</div></div>
    </div>
    <div class="footer line graph-footer">
      ${footer}
      <div class="tools">
        <button aria-label="Zoom out" title="Zoom out (-)" onClick=${zoomOut}>−</button>
        <output aria-label="Zoom level">${Math.round(zoom * 100)}%</output>
        <button aria-label="Zoom in" title="Zoom in (+, or Ctrl and the wheel)" onClick=${zoomIn}>+</button>
        <button title="Show the whole graph (0)" onClick=${fit}>Fit</button>
      </div>
    </div>`;
}

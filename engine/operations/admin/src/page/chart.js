// Draws values over time with uPlot, as stacked steps or as lines.

import { element } from './dom.js';
import { measure } from './format.js';
import { DAY_MS, rangeText, timeText, zone } from './time.js';

/** @typedef {import('./uplot/uPlot.d.ts')} Plot */
/** @typedef {{label: string, color: string, values: (number | null)[], isDashed?: boolean}} Series `color` is a CSS class. */
/**
 * @typedef {object} ChartData
 * @property {number[]} times The time of each value. In a stacked chart, its start, and then the end of the last one.
 * @property {Series[]} series
 * @property {Series} [reference] A dashed line over a stacked chart.
 * @property {string} unit
 * @property {number} [pendingMs] The time from which the values are too low, because reports are still to arrive.
 */

// The script defines a global, because uPlot has no minified module.
const UPlot = /** @type {typeof import('./uplot/uPlot.d.ts')} */ (Reflect.get(globalThis, 'uPlot'));
const COLOR_COUNT = 10;
const TOOLTIP_ROWS_MAX = 12;
const DRAG_PIXELS_MIN = 4;
const TOUCH_PIXELS_MIN = 12;

/** @param {number} index */
export const colorAt = (index) => `color-${index % COLOR_COUNT}`;
/** @param {string} color */
export const swatch = (color) => element('span', { class: `swatch ${color}` });

/**
 * Returns the current value of a class's color, which a canvas cannot take from the style sheet.
 * @param {string} name
 */
function paint(name) {
  const probe = document.body.appendChild(swatch(name));
  const color = getComputedStyle(probe).backgroundColor;
  probe.remove();
  return color;
}

/** @param {number} ms @param {number} stepMs */
function tickText(ms, stepMs) {
  const text = timeText(ms);
  if (stepMs >= DAY_MS || text.endsWith('00:00:00')) return text.slice(0, 10);
  return ms % 1000 ? '' : text.slice(11, stepMs < 60_000 ? 19 : 16);
}

/**
 * Returns the upper edge of each series, topmost first, so that each one paints over the one above.
 * @param {Series[]} series @param {number[]} times
 */
function stack(series, times) {
  let sums = times.map(() => 0);
  return series.map(({ values }) => sums = sums.map((sum, at) => sum + (values[Math.min(at, values.length - 1)] ?? 0))).reverse();
}

/**
 * Lets a finger move the cursor and select a range, because uPlot knows only the mouse.
 * @param {Plot} plot
 */
function followTouches(plot) {
  let start = 0;
  /** @param {PointerEvent} event */
  function follow({ type, pointerType, clientX }) {
    if (pointerType !== 'touch') return;
    const { left, width, height } = plot.over.getBoundingClientRect();
    const at = Math.min(Math.max(clientX - left, 0), width);
    if (type === 'pointerdown') start = at;
    const isDrag = type !== 'pointercancel' && Math.abs(at - start) >= TOUCH_PIXELS_MIN;
    plot.setCursor({ left: type === 'pointercancel' ? -1 : at, top: 0 });
    plot.setSelect({ left: Math.min(start, at), width: isDrag ? Math.abs(at - start) : 0, top: 0, height }, type === 'pointerup');
  }
  for (const type of /** @type {const} */ (['pointerdown', 'pointermove', 'pointerup', 'pointercancel'])) plot.over.addEventListener(type, follow);
}

export class Chart {
  /** @type {Plot | undefined} */
  #plot;
  /** @type {ChartData} */
  #data = { times: [], series: [], unit: '' };
  #tooltip = element('div', { class: 'tooltip', hidden: true });
  #pending = element('div', { class: 'pending', hidden: true }, element('span', {}, 'still arriving'));
  #options;

  /**
   * @param {{height: number, isStacked: boolean, onZoom: (sinceMs: number, untilMs: number) => void}} options
   * @param {AbortSignal} signal
   */
  constructor(options, signal) {
    this.#options = options;
    this.node = element('div', { class: 'chart', role: 'img' });
    this.node.style.height = `${options.height}px`;
    const observer = new ResizeObserver(() => this.#plot?.setSize(this.#size()));
    observer.observe(this.node);
    matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => this.#create(), { signal });
    signal.addEventListener('abort', () => {
      observer.disconnect();
      this.#plot?.destroy();
      this.#plot = undefined;
    });
  }

  /** @param {ChartData} data */
  draw(data) {
    const colors = () => [...this.#data.series, this.#data.reference].map((series) => series?.color).join();
    const before = colors();
    this.#data = data;
    this.node.ariaLabel = `Chart of ${data.unit}, ${rangeText(data.times[0], data.times[data.times.length - 1])}`;
    this.#showPending();
    if (this.#plot && colors() === before) this.#plot.setData(this.#columns());
    else this.#create();
  }

  #showPending() {
    const { times, pendingMs = Infinity } = this.#data;
    const lastMs = times[times.length - 1];
    // The whole interval is too low.
    const sinceMs = times.findLast((ms) => ms <= pendingMs) ?? times[0];
    this.#pending.hidden = sinceMs >= lastMs;
    this.#pending.style.width = `${(100 * (lastMs - sinceMs)) / (lastMs - times[0])}%`;
    if (!this.#pending.hidden) this.node.ariaLabel += `. Reports from ${timeText(sinceMs)} on are still arriving`;
  }

  #size() {
    return { width: this.node.clientWidth, height: this.#options.height };
  }

  /** @returns {[number[], ...(number | null)[][]]} */
  #columns() {
    const { times, series, reference } = this.#data;
    return [times, ...(this.#options.isStacked ? stack(series, times) : series.map(({ values }) => values).reverse()), ...stack(reference ? [reference] : [], times)];
  }

  #create() {
    const [{ isStacked }, { reference }] = [this.#options, this.#data];
    const dashed = reference ? [{ stroke: paint(reference.color), width: 1.5, dash: [4, 3], points: { show: false } }] : [];
    const axis = { stroke: paint('color-text'), font: '12px system-ui, sans-serif', ticks: { show: false }, grid: { stroke: paint('color-grid'), width: 1 } };
    const style = (/** @type {Series} */ { color, isDashed }) => (isStacked
      ? { fill: paint(color), width: 0, paths: UPlot.paths.stepped?.({ align: 1 }), points: { show: false } }
      : { stroke: paint(color), width: 1.5, dash: isDashed ? [4, 3] : [], points: { size: 3, space: 24, fill: paint(color) } });
    this.#plot?.destroy();
    this.#plot = new UPlot({
      ...this.#size(),
      ms: 1,
      tzDate: (ms) => UPlot.tzDate(new Date(ms), zone()),
      legend: { show: false },
      padding: [8, 28, 0, 0],
      cursor: { y: false, points: { show: false }, drag: { setScale: false, dist: DRAG_PIXELS_MIN } },
      scales: { y: { range: (_, least, most) => [Math.min(0, least ?? 0), most > 0 ? most * 1.05 : 1] } },
      axes: [
        { ...axis, grid: { show: false }, size: 26, space: 90, values: (_, ticks, __, ___, stepMs) => ticks.map((ms) => tickText(ms, stepMs)) },
        { ...axis, size: 52, values: (_, ticks) => ticks.map((value) => measure(value)) },
      ],
      series: [{}, ...this.#data.series.map(style).reverse(), ...dashed],
      hooks: { setSelect: [(plot) => this.#zoom(plot)], setCursor: [(plot) => this.#showTooltip(plot)] },
    }, this.#columns(), this.node);
    this.#plot.over.append(this.#pending, this.#tooltip);
    followTouches(this.#plot);
  }

  /** @param {Plot} plot */
  #zoom(plot) {
    const { left, width } = plot.select;
    const [since, until] = [left, left + width].map((position) => plot.posToVal(position, 'x') / 1000);
    // The view changes only after uPlot has finished with the event.
    if (width >= DRAG_PIXELS_MIN) setTimeout(() => this.#options.onZoom(Math.floor(since) * 1000, Math.ceil(until) * 1000));
  }

  /** @param {Plot} plot */
  #showTooltip(plot) {
    const [{ times, series, reference, unit }, { left = -1, idx }] = [this.#data, plot.cursor];
    this.#tooltip.hidden = left < 0 || typeof idx !== 'number';
    if (typeof idx !== 'number') return;
    const isBefore = this.#options.isStacked && idx > 0 && (plot.posToVal(left, 'x') < times[idx] || idx === times.length - 1);
    const at = isBefore ? idx - 1 : idx;
    const rows = series.concat(reference ?? []).filter(({ values }) => values[at]).sort((one, other) => Number(other.values[at]) - Number(one.values[at]));
    this.#tooltip.replaceChildren(element('p', { class: 'quiet' }, timeText(times[at])), ...rows.slice(0, TOOLTIP_ROWS_MAX).map(({ label, color, values }) => (
      element('p', {}, swatch(color), element('bdi', {}, label), element('b', {}, measure(Number(values[at]), unit))))));
    const { offsetWidth: width } = this.#tooltip;
    const beside = left > plot.over.clientWidth / 2 ? left - 12 - width : left + 12;
    this.#tooltip.style.left = `${Math.max(Math.min(beside, plot.over.clientWidth - width), -plot.over.offsetLeft)}px`;
  }
}

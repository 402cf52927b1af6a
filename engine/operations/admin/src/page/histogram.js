// Counts the selected events over time, for the Logs view.

import { Chart, colorAt } from './chart.js';
import { duration } from './format.js';
import { zoom } from './query-form.js';
import { times } from './query.js';
import { edgesOf, stepFor, sum } from './rates.js';

/** @typedef {{sinceMs: number, untilMs: number}} TimeRange */

/** @type {{key: string, amounts?: import('./search.js').Amounts, end: import('./search.js').End} | undefined} */
let latest;

export class Histogram {
  /** @type {Map<number, number>} The number of events that a search has found, by the start of their interval. */
  #stored = new Map();
  /** @type {Map<number, number>} The same for the events of the live view. */
  #added = new Map();
  #stepMs;

  /** @param {TimeRange} range @param {AbortSignal} signal */
  constructor({ sinceMs, untilMs }, signal) {
    this.#stepMs = stepFor(untilMs - sinceMs);
    this.unit = `events per ${duration(this.#stepMs / 1000)}`;
    this.chart = new Chart({ height: 130, isStacked: true, onZoom: zoom }, signal);
  }

  /** Returns the start of the interval of a time. @param {number} ms */
  startOf(ms) {
    return ms - (ms % this.#stepMs);
  }

  /** @param {number} ms @param {number} count */
  add(ms, count) {
    this.#added.set(this.startOf(ms), (this.#added.get(this.startOf(ms)) ?? 0) + count);
  }

  /**
   * Counts the stored events of a time range, in place of any earlier counts for it.
   * @param {import('./search.js').Searches} searches @param {object} search @param {TimeRange} range
   * @param {boolean} mayReuse Whether the previous result will do if it has the same search, as when turning a page.
   */
  async load(searches, search, range, mayReuse = false) {
    const whole = { ...search, ...times(range), every: `${this.#stepMs}ms` };
    if (!mayReuse || latest?.key !== JSON.stringify(whole)) {
      /** @type {import('./search.js').Amounts | undefined} */
      let amounts;
      const end = await searches.read(whole, { chart: 'true' }, ({ chart }) => amounts ??= chart);
      latest = { key: JSON.stringify(whole), amounts, end };
    }
    const { amounts, end } = latest;
    amounts?.totals.forEach((count, at) => this.#stored.set(amounts.first_ms + at * this.#stepMs, count));
    searches.reportOmissions(end);
    searches.warn(end.warnings);
  }

  /**
   * Draws a time range, and forgets earlier intervals. Returns the number of events.
   * @param {TimeRange} range
   */
  draw(range) {
    for (const start of this.#added.keys()) if (start + this.#stepMs <= range.sinceMs) this.#added.delete(start);
    const edges = edgesOf(range, this.#stepMs);
    const values = edges.slice(0, -1).map((ms) => sum([this.#stored, this.#added].map((counts) => counts.get(this.startOf(ms)) ?? 0)));
    this.chart.draw({ times: edges, series: [{ label: '', color: colorAt(0), values }], unit: this.unit });
    return sum(values);
  }
}

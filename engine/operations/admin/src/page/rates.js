// Divides a time range into intervals, and turns the amounts in them into rates and statistics.

import { durationMs } from './query.js';

const STEPS = ['1s', '2s', '5s', '10s', '15s', '30s', '1m', '2m', '5m', '10m', '15m', '30m', '1h', '2h', '6h', '12h', '1d', '2d', '7d', '30d', '366d'].map(durationMs);
const INTERVALS_MAX = 180;

/**
 * Returns the length of a chart's intervals.
 * @param {number} spanMs @param {number} unitMs The intervals are a multiple of this.
 */
export function stepFor(spanMs, unitMs = 1) {
  const stepMs = STEPS.find((ms) => spanMs / ms <= INTERVALS_MAX) ?? STEPS[STEPS.length - 1];
  return Math.ceil(stepMs / unitMs) * unitMs;
}

/**
 * Returns the start of each interval and the end of the last one. Intervals are aligned to UTC, as in a search, so the
 * first and the last can be shorter.
 * @param {{sinceMs: number, untilMs: number}} range @param {number} stepMs
 */
export function edgesOf({ sinceMs, untilMs }, stepMs) {
  const edges = [sinceMs];
  for (let ms = sinceMs - (sinceMs % stepMs) + stepMs; ms < untilMs; ms += stepMs) edges.push(ms);
  return [...edges, untilMs];
}

/** @param {number[]} values */
export const sum = (values) => values.reduce((total, value) => total + value, 0);

/**
 * Returns the amount per second in each interval. The amount in a sliver of an interval would give a wild rate, so an
 * interval of less than half the length shares the rate with its neighbor.
 * @param {number[]} amounts @param {number[]} edges @param {number} stepMs
 */
export function ratesOf(amounts, edges, stepMs) {
  /** @param {number} from @param {number} until */
  const rate = (from, until) => (1000 * sum(amounts.slice(from, until))) / (edges[until] - edges[from]);
  return amounts.map((_, at) => {
    if (edges[at + 1] - edges[at] >= stepMs / 2 || amounts.length === 1) return rate(at, at + 1);
    return at === 0 ? rate(0, 2) : rate(at - 1, at + 1);
  });
}

/**
 * Returns the number of intervals that end by `settledMs`, the time up to which all traffic has been reported. Every
 * event takes a moment to be stored, which must not cost an interval.
 * @param {number[]} edges @param {number} stepMs @param {number} settledMs
 */
export const reportedCount = (edges, stepMs, settledMs) => edges.slice(1).filter((endMs) => endMs - settledMs <= stepMs / 10).length;

/**
 * Like `reportedCount`, but returns 0 if the intervals are less than half, and so cannot stand for the range.
 * @param {number[]} edges @param {number} stepMs @param {number} settledMs
 */
export function settledCount(edges, stepMs, settledMs) {
  const count = reportedCount(edges, stepMs, settledMs);
  return 2 * count < edges.length - 1 ? 0 : count;
}

/**
 * Returns the total and the highest rate in the chart. For the intervals from `from` to before `until`, also returns the
 * average rate, and the 95th percentile (nearest rank) of the whole intervals' rates.
 * @param {number[]} amounts @param {number[]} edges @param {number} stepMs @param {number} from @param {number} until
 */
export function statistics(amounts, edges, stepMs, from, until) {
  const measured = amounts.slice(from, until);
  const average = (1000 * sum(measured)) / (edges[until] - edges[from]);
  const whole = measured.filter((_, at) => edges[from + at + 1] - edges[from + at] === stepMs).map((amount) => (1000 * amount) / stepMs).sort((one, other) => one - other);
  const rates = ratesOf(amounts, edges, stepMs);
  const peak = rates.reduce((most, rate) => Math.max(most, rate));
  return { total: sum(amounts), average, peak, peakMs: edges[rates.indexOf(peak)], p95: whole[Math.ceil((95 * whole.length) / 100) - 1] ?? average };
}

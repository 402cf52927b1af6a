// Loads the amounts of the top groups over time, from which the views draw charts and calculate statistics.

import { colorAt } from './chart.js';
import { toEvent } from './event.js';
import { shortText } from './filter.js';
import { times } from './query.js';
import { edgesOf, ratesOf, reportedCount, settledCount, statistics, stepFor, sum } from './rates.js';
import { DAY_MS, toAddress } from './time.js';

/** @typedef {{label: string, color: string, key?: unknown[], amounts: number[]}} Group The group `other` has no key. */
/** @typedef {{sinceMs: number, untilMs: number, nowMs: number}} Period */
/**
 * @typedef {object} Grouping
 * @property {string[]} by
 * @property {string} [field] The field to add up, in place of counting events.
 * @property {number} top
 * @property {boolean} spreads
 * @property {number} windowMs The rows of a summary arrive once per window, so an interval must have whole windows.
 */
/** @typedef {Awaited<ReturnType<typeof loadSeries>>} Series */

/** The default of `eventstream search --spread`. */
export const SPREAD_MS = 3_600_000;
/** The longest interval for peaks and percentiles, as in billing. */
export const BILLING_MS = 300_000;
/** The engine's limits on the intervals of a chart, and on those times its groups. */
const INTERVALS_MAX = 110_000;
const AMOUNTS_MAX = 1_100_000;
/** Stored traffic that fills fewer intervals than this gets a shorter range, of at least the second value. */
const STORED_INTERVALS_MIN = 30;
const STORED_RANGE_MIN_MS = 60_000;
export const COARSE_WARNING = 'Peaks and percentiles use longer intervals than 5 minutes, so they are too low; choose a year or less';

/** @param {string} name @param {unknown} value */
export const keyText = (name, value) => (value === null ? '(none)' : value === '' ? '(empty)' : shortText(name, value));

/**
 * Converts an amount that `parseJson` has kept as text because of its size.
 * @param {unknown} amount
 */
export const toNumber = (amount) => (typeof amount === 'number' ? amount : Number(JSON.stringify(amount ?? 0)));

/** @param {Group[]} groups */
export const totalsOf = (groups) => groups[0]?.amounts.map((_, at) => sum(groups.map(({ amounts }) => amounts[at]))) ?? [];

/** @param {import('./search.js').Amounts} amounts @param {string[]} by @returns {Group[]} */
function groupsOf({ series, totals, has_other: hasOther }, by) {
  const groups = series.map(({ key, amounts }, rank) => (
    { key, label: key.map((value, at) => keyText(by[at], value)).join(', ') || 'all', color: colorAt(rank), amounts: amounts.map(toNumber) }));
  const listed = totalsOf(groups);
  return hasOther ? [...groups, { label: 'other', color: 'color-other', amounts: totals.map((total, at) => toNumber(total) - (listed[at] ?? 0)) }] : groups;
}

/**
 * Returns the time at which the first event of some topics was stored, from `sinceMs` on.
 * @param {import('./search.js').Searches} searches @param {string} topic @param {number} sinceMs
 */
export async function firstStoredMs(searches, topic, sinceMs, more = {}) {
  let firstMs = Infinity;
  await searches.probe({ filter: topic, since: toAddress(Math.max(sinceMs, 0)), limit: 1, ...more }, (line) => line.topic && (firstMs = toEvent(line).ms));
  return firstMs;
}

/**
 * Returns the end of the part of a period that has passed. The future would lower the averages.
 * @param {Period} period
 */
export const passedUntil = ({ sinceMs, untilMs, nowMs }) => (nowMs > sinceMs ? Math.min(untilMs, nowMs) : untilMs);

/**
 * Chooses the intervals for the statistics and for drawing, and returns them with the keys of the search.
 * @param {Period} period @param {Grouping} grouping @param {number} longestMs The longest interval for the statistics.
 */
export function planSeries(period, { by, field, top, spreads, windowMs }, longestMs = BILLING_MS) {
  const { sinceMs, nowMs } = period;
  const range = { sinceMs, untilMs: passedUntil(period), nowMs };
  const spanMs = range.untilMs - sinceMs;
  const wantedMs = Math.min(stepFor(spanMs, windowMs), Math.ceil(longestMs / windowMs) * windowMs);
  const stepMs = wantedMs * Math.ceil(spanMs / wantedMs / INTERVALS_MAX);
  const topMax = Math.min(Math.floor(AMOUNTS_MAX / Math.ceil(spanMs / stepMs)), 100);
  const drawnMs = stepFor(spanMs, stepMs);
  const spreadMs = spreads ? Math.min(Math.max(SPREAD_MS, drawnMs), DAY_MS) : 0;
  const search = {
    ...times(range), every: `${stepMs}ms`, by, sum: field ? [field] : [],
    top: by.length ? Math.min(top, topMax) : null, spread: `${spreadMs}ms`,
  };
  return { range, stepMs, drawnMs, spreadMs, search, topMax, isCoarse: stepMs > wantedMs };
}

/**
 * Returns the period of the averages and percentiles, and a function that calculates them. All groups have the same
 * period, so that their averages add up.
 * @param {number[]} edges @param {number} stepMs @param {number} from @param {number} until
 */
const measuring = (edges, stepMs, from, until) => ({
  measured: { sinceMs: edges[from], untilMs: edges[until] },
  describe: (/** @type {number[]} */ amounts) => statistics(amounts, edges, stepMs, from, until),
});

/**
 * @param {import('./search.js').Searches} searches @param {object} selection The keys of the search that select events.
 * @param {Period} period @param {Grouping} grouping @param {number} [longestMs]
 */
export async function loadSeries(searches, selection, period, grouping, longestMs) {
  const { sinceMs, nowMs } = period;
  const { by } = grouping;
  const { range, stepMs, drawnMs, spreadMs, search, topMax, isCoarse } = planSeries(period, grouping, longestMs);
  if (isCoarse) searches.notify('warning', COARSE_WARNING);
  if (by.length && grouping.top > topMax) searches.remark(`A range of this length shows at most ${topMax} groups`);
  let [groups, delayMs, counted] = [/** @type {Group[]} */ ([]), 0, ''];
  const end = await searches.read({ ...selection, ...search }, { chart: 'true' }, ({ chart }) => chart && ([groups, delayMs, counted] = [groupsOf(chart, by), chart.delay_ms, chart.counted]));
  const [edges, drawnEdges] = [edgesOf(range, stepMs), edgesOf(range, drawnMs)];
  const reported = settledCount(edges, stepMs, nowMs - delayMs);
  // Traffic that has only just begun has no settled intervals.
  const settled = totalsOf(groups).findIndex(Boolean) < reported ? reported : 0;
  return {
    groups, end, counted, range, stepMs, drawnMs, spreadMs, delayMs, edges, drawnEdges, settled,
    ...measuring(edges, stepMs, 0, settled || edges.length - 1),
    /** The start of the intervals whose traffic may still rise, if there are any. */
    pendingMs: delayMs >= 1000 && nowMs - delayMs < range.untilMs - drawnMs / 10 ? nowMs - delayMs : undefined,
    /** Whether the range begins before the stored events do. */
    isClipped: false,
    /**
     * Returns the rates to draw, in fewer and longer intervals.
     * @param {number[]} amounts @param {number} factor
     */
    drawn(amounts, factor) {
      const sums = drawnEdges.slice(1).map(() => 0);
      amounts.forEach((amount, at) => sums[Math.floor(edges[at] / drawnMs) - Math.floor(sinceMs / drawnMs)] += amount * factor);
      return ratesOf(sums, drawnEdges, drawnMs);
    },
  };
}

/**
 * Leaves the intervals before `sinceMs` out of a chart, as long as enough remain, so that the traffic fills its width.
 * @param {Series} series @param {number} sinceMs
 */
function drawnFrom({ drawnEdges, drawn }, sinceMs) {
  const skipped = Math.max(Math.min(drawnEdges.findLastIndex((ms) => ms <= sinceMs), drawnEdges.length - 1 - STORED_INTERVALS_MIN), 0);
  return { drawnEdges: drawnEdges.slice(skipped), drawn: (/** @type {number[]} */ amounts, /** @type {number} */ factor) => drawn(amounts, factor).slice(skipped) };
}

/**
 * Like `loadSeries`, but the chart, the averages and the percentiles leave out the time before the topics' first event.
 * @param {import('./search.js').Searches} searches @param {{filter: string}} selection @param {Period} period @param {Grouping} grouping
 * @returns {Promise<Series>}
 */
export async function loadStored(searches, selection, period, grouping) {
  // A pause between events is a true rate of 0, but routers do not pause.
  const storedMs = await firstStoredMs(searches, selection.filter, period.sinceMs - (grouping.field ? 0 : DAY_MS));
  let series = await loadSeries(searches, selection, period, grouping);
  const firstOf = (/** @type {Series} */ { groups }) => totalsOf(groups).findIndex(Boolean);
  const { range } = series;
  if (firstOf(series) <= 0 || storedMs - range.sinceMs <= series.delayMs + series.stepMs) return series;
  const sinceMs = Math.min(series.edges[firstOf(series)], storedMs, range.untilMs - STORED_RANGE_MIN_MS);
  if (sinceMs > range.sinceMs && range.untilMs - sinceMs < STORED_INTERVALS_MIN * series.stepMs) {
    series = await loadSeries(searches, selection, { ...period, sinceMs }, grouping);
  }
  const { edges, stepMs, delayMs, groups } = series;
  // The first reports reach back before their arrival, but have only a part of that time's traffic.
  const from = edges.findIndex((ms) => ms >= storedMs);
  const reported = reportedCount(edges, stepMs, range.nowMs - delayMs);
  const first = Math.max(firstOf(series), 0);
  const totals = totalsOf(groups);
  const isSettled = from >= 0 && totals.slice(from, reported).some(Boolean);
  const last = grouping.field ? Math.max(totals.findLastIndex(Boolean), first) : edges.length - 2;
  const [start, end] = isSettled ? [from, reported] : [first, last + 1];
  return { ...series, ...drawnFrom(series, Math.min(edges[first], storedMs)), ...measuring(edges, stepMs, start, end), settled: isSettled ? reported : 0, isClipped: true };
}

/**
 * Returns the share of the settled intervals that have no traffic, perhaps because of an outage.
 * @param {number[]} amounts @param {number} settled
 */
const emptyPercent = (amounts, settled) => (100 * amounts.slice(0, settled).filter((amount) => !amount).length) / (settled || 1);

/**
 * Loads the period of the same length before `current`, unless the log does not cover both.
 * @param {import('./search.js').Searches} searches @param {{filter: string}} selection @param {Series} current @param {Grouping} grouping
 */
export async function loadPrevious(searches, selection, current, grouping) {
  const { range: { sinceMs, untilMs, nowMs }, drawnEdges, drawnMs, settled } = current;
  const spanMs = untilMs - sinceMs;
  if (!settled || current.isClipped || await firstStoredMs(searches, selection.filter, sinceMs - spanMs - DAY_MS) > sinceMs - spanMs + drawnMs) return undefined;
  // A group may have had a much lower rank then.
  const previous = await loadSeries(searches, selection, { sinceMs: Math.max(sinceMs - spanMs, 0), untilMs: sinceMs, nowMs }, { ...grouping, top: 100 }, Infinity);
  const totals = totalsOf(previous.groups);
  const [emptyThen, emptyNow] = [previous, current].map((each) => Math.round(emptyPercent(each.drawn(totalsOf(each.groups), 1), Math.floor((each.settled * each.stepMs) / each.drawnMs))));
  if (grouping.field && Math.abs(emptyThen - emptyNow) > 2) searches.remark(`No traffic is stored for ${emptyNow} % of this period and ${emptyThen} % of the previous one, which counts as 0`);
  return {
    average: totals.length ? previous.describe(totals).average : undefined,
    /**
     * Returns the average rate of a group, or `undefined` if that is unknown.
     * @param {unknown[]} key
     */
    averageOf(key) {
      const group = previous.groups.find((each) => JSON.stringify(each.key) === JSON.stringify(key));
      return group ? previous.describe(group.amounts).average : previous.groups.at(-1)?.key && 0;
    },
    /** @param {number} factor @returns {import('./chart.js').Series | undefined} */
    line(factor) {
      const rates = previous.drawn(totals, factor);
      const rateAt = (/** @type {number} */ ms) => rates[previous.drawnEdges.findLastIndex((edge) => edge <= ms - spanMs)] ?? null;
      return totals.length ? { label: 'previous period', color: 'color-text', values: drawnEdges.slice(1).map((endMs, at) => rateAt((drawnEdges[at] + endMs) / 2)) } : undefined;
    },
  };
}

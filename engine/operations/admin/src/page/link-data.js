// Loads the statistics of all links in one direction, from the flows or from a summary.

import { otherWarnings } from './doubts.js';
import { condition, covers, fieldsOf } from './filter.js';
import { nameOf } from './names.js';
import { selection } from './query.js';
import { BILLING_MS, firstStoredMs, loadSeries, planSeries, totalsOf } from './series.js';
import { flowInputs, restricted } from './sources.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {import('./search.js').Searches} Searches */
/** `query` selects a side's traffic. That begins at `firstMs` at the earliest, and is complete and matched from `fullMs` on. */
/** @typedef {{field: 'in_if' | 'out_if', query: Query, windowMs: number, firstMs: number, fullMs: number}} Side */
/** @typedef {Awaited<ReturnType<typeof loadLinks>>['links'][number]} Link */
/**
 * A link in the engine's response. Rates are in bytes per second, and pairs have the 95th percentile and the peak.
 * @typedef {{key: unknown[], indexes: number[], speed: number | null, average: number, rates: number[], utilizations: number[], peak_ms: number, idle: number}} Statistics
 */

/** Traffic that a router drops has used only the inbound link. */
const CARRIED = { in_if: '', out_if: 'not discarded' };
/** The newest rows of a summary are minutes old, so shorter ranges use the flows. */
const SUMMARIZED_MS = 6 * 3_600_000;
const ROW_DELAY_MS = 3 * BILLING_MS;
/** The usual time in which a router reports each flow once. Until then, the engine cannot recognize all copies. */
const FIRST_REPORTS_MS = 60_000;

/** @param {string} field */
const keysOf = (field) => ['exporter', field, `${field}_name`, `${field}_speed`, `${field}_description`, 'exporter_name'];

/**
 * Returns the topic of a summary that has all traffic of the query by interface, and the fields of its filter.
 * @param {Query} query @param {Side['field']} field
 */
function summaryTopic(query, field) {
  const [needed, allowed] = [['exporter', field, ...fieldsOf(query.where)], [...keysOf(field), 'exporter_description', 'sampling_rate', 'in_external']];
  const topics = flowInputs(query).map((input) => covers(query.topic, input.topic ?? '#') && input.summaries.find(({ by, sum, where, every_ms: everyMs }) => (
    needed.every((name) => by.includes(name)) && by.every((name) => allowed.includes(name)) && sum.includes('bytes') && everyMs === BILLING_MS
      && (where?.split(' and ') ?? []).every((test) => [CARRIED[field], `not ${field.replace('if', 'copy')}`].includes(test))))?.topic);
  return new Set(topics).size === 1 && !query.words && !query.text && topics[0];
}

/**
 * Chooses the events for one direction: the rows of a summary if it reaches back as far as the flows do.
 * @param {Searches} searches @param {Query} query @param {Side['field']} field @returns {Promise<Side>}
 */
export async function sideOf(searches, query, field) {
  const [{ sinceMs, untilMs }, topic] = [query, summaryTopic(query, field)];
  const flowsMs = query.topic === '#' ? Infinity : await firstStoredMs(searches, query.topic, sinceMs);
  // Among all topics, only flows have a `format`.
  const flows = { field, query: restricted(restricted(query, query.topic === '#' ? 'format' : ''), CARRIED[field]), windowMs: 1, firstMs: flowsMs, fullMs: flowsMs + FIRST_REPORTS_MS };
  if (!topic) return flows;
  const rowsMs = await firstStoredMs(searches, topic, sinceMs);
  const needsFlows = rowsMs > flowsMs + ROW_DELAY_MS || (untilMs - flowsMs < SUMMARIZED_MS && flowsMs <= rowsMs + ROW_DELAY_MS);
  return needsFlows ? flows : { field, query: { ...query, topic, kind: 'other' }, windowMs: BILLING_MS, firstMs: rowsMs - ROW_DELAY_MS, fullMs: rowsMs };
}

/** @param {Side} side @param {Statistics} statistics */
function linkOf(side, { key, indexes, speed, average, rates, utilizations, peak_ms: peakMs, idle }) {
  const [{ field }, [exporter, index, name]] = [side, key];
  const details = new Map(keysOf(field).map((each, at) => [each, key[at]]));
  const unnamed = `${field} in {${indexes}}`;
  return {
    side, exporter, name, indexes, speed, peakMs,
    /** The same for both directions. */
    id: `${exporter} ${name || index}`,
    names: [nameOf('exporter', details) || String(exporter), nameOf(field, details) || String(index), field.replace('_if', '')],
    filter: `${condition('exporter', exporter)} and ${name ? `(${condition(`${field}_name`, name)} or ${unnamed} and not ${field}_name)` : unnamed}`,
    /** The average, the 95th percentile and the peak, in bit/s. */
    rates: [average, ...rates].map((rate) => 8 * rate),
    /** The last two, in percent of the speed that the link had then. */
    percents: utilizations.map((share) => 800 * share),
    idlePercent: 100 * idle,
  };
}

/** @param {Searches} searches @param {Side} side */
export async function loadLinks(searches, side) {
  const { search, ...plan } = planSeries(side.query, { by: keysOf(side.field), field: 'bytes', top: 1, spreads: true, windowMs: side.windowMs });
  let found = { all: /** @type {Statistics[]} */ ([]), delay_ms: 0, counted: '' };
  const end = await searches.read({ ...selection(side.query), ...search, top: null }, { links: 'true' }, ({ links }) => found = links ?? found);
  const optional = ['discarded', ...keysOf(side.field).slice(2)].filter((name) => name === 'discarded' || !fieldsOf(side.query.where).includes(name));
  searches.warn(otherWarnings(end).filter((text) => !optional.some((name) => text.endsWith(`\`${name}\``))));
  return { ...plan, end, counted: found.counted, delayMs: found.delay_ms, links: found.all.filter(({ key }) => key[0]).map((each) => linkOf(side, each)) };
}

/**
 * Returns the bit/s over time of a few links of one side.
 * @param {Searches} searches @param {Side} side @param {Link[]} links @param {number} windowMs
 */
export async function loadLines(searches, { field, query }, links, windowMs) {
  // The set of indexes is much faster to test than the links.
  const where = `${field} in {${links.flatMap(({ indexes }) => indexes)}} and (${links.map(({ filter }) => filter).join(' or ')})`;
  const series = await loadSeries(searches, selection(restricted(query, where)), query, { by: keysOf(field).slice(0, 3), field: 'bytes', top: 100, spreads: true, windowMs }, Infinity);
  return links.map((link) => {
    const own = series.groups.filter(({ key: [exporter, index, name] = [] }) => exporter === link.exporter && (name ? name === link.name : link.indexes.includes(Number(index))));
    return { link, series, values: series.drawn(totalsOf(own), 8) };
  });
}

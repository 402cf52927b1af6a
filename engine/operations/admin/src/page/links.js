// The Links view: the fullest interfaces of the routers, each with a link to the traffic that filled it.
//
// One search ranks all links. A second one reads the intervals of only the fullest, for their percentiles.

import { changed, link, parameters, remember } from './address.js';
import { Chart, colorAt, swatch } from './chart.js';
import { element } from './dom.js';
import { condition } from './filter.js';
import { counted, duration, measure } from './format.js';
import { isDetail, loadDetails, nameOf } from './names.js';
import { chip, rangeButtons, RANGES, zoom } from './query-form.js';
import { between, loadQuery, shared, storedSources } from './query.js';
import { sum } from './rates.js';
import { Searches } from './search.js';
import { BILLING_MS, emptyPercent, firstStoredMs, loadSeries, planSeries, toNumber, totalsOf } from './series.js';
import { percent, sortableTable } from './table.js';
import { rangeText, timeText } from './time.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {Awaited<ReturnType<typeof loadLinks>>['links'][number]} Link */

/** Number of links for each direction. */
const LINKS_MAX = 10;
const LINES_MAX = 5;
/** @type {Record<string, string | null>} Traffic that a router drops has used only the inbound link. */
const CARRIED = { in_if: 'not in_copy', out_if: 'not discarded and not out_copy' };
/** The newest rows of a summary are minutes old, so shorter ranges use the flows. */
const SUMMARIZED_MS = 6 * 3_600_000;
const ROW_DELAY_MS = 3 * BILLING_MS;

/**
 * Returns the topic with the traffic by interface: that of a summary if it reaches back as far as the flows do.
 * @param {Searches} searches @param {Query} query @param {string} field
 */
async function placeOf(searches, { sources, topic, sinceMs, untilMs }, field) {
  const keys = ['exporter', field];
  const summaryOf = (/** @type {import('./query.js').Source} */ { summaries }) => summaries.find(({ by, sum: sums, where, every_ms: everyMs }) => (
    by.filter((name) => !isDetail(name, keys)).sort().join() === keys.join() && sums.includes('bytes') && everyMs === BILLING_MS && [null, field === 'out_if' && 'not discarded', CARRIED[field]].includes(where)));
  const summaries = sources.filter((source) => source.kind === 'flow' && (source.topic ?? '#') === topic).map(summaryOf);
  const flowsMs = topic === '#' ? Infinity : await firstStoredMs(searches, topic, sinceMs);
  const [rows, flows] = [summaries[0]?.topic, { field, topic, windowMs: 1, firstMs: flowsMs }];
  if (!rows || summaries.some((each) => each?.topic !== rows)) return flows;
  const rowsMs = await firstStoredMs(searches, rows, sinceMs);
  const needsFlows = rowsMs > flowsMs + ROW_DELAY_MS || (untilMs - flowsMs < SUMMARIZED_MS && flowsMs <= rowsMs + ROW_DELAY_MS);
  return needsFlows ? flows : { field, topic: rows, windowMs: BILLING_MS, firstMs: rowsMs - ROW_DELAY_MS };
}

/**
 * Returns a filter for the traffic of some interfaces.
 * @param {string} field @param {unknown[][]} keys
 */
const filterFor = (field, keys) => keys.map(([exporter, index]) => `${condition('exporter', exporter)} and ${condition(field, index)}`).join(' or ');

/**
 * Ranks the links by their fullest interval. Links of unknown speed come last.
 * @param {Record<string, unknown>[]} rows One for each link and speed. @param {string} field
 */
function rank(rows, field) {
  // Index 0 is the router itself, or unknown.
  const links = [...Map.groupBy(rows.filter((row) => row.exporter && typeof row[field] === 'number' && row[field]), (row) => `${row.exporter} ${row[field]}`).values()].map((own) => {
    const [speeds, bytes] = [own.map((row) => Number(row[`${field}_speed`]) || 0), own.map((row) => toNumber(row.bytes))];
    const speed = Math.max(...speeds);
    const fills = bytes.map((amount, at) => amount / (speeds[at] || speed || 1));
    return { key: [own[0].exporter, own[0][field]], speed, rowCount: own.length, fill: Math.max(...fills) };
  });
  return links.sort((one, other) => Math.sign(other.speed) - Math.sign(one.speed) || other.fill - one.fill);
}

/** @param {Searches} searches @param {Query} query @param {Awaited<ReturnType<typeof placeOf>>} place */
async function loadLinks(searches, query, { field, topic, windowMs }) {
  const by = ['exporter', field, `${field}_speed`];
  const [selection, grouping] = [{ filter: topic, both_directions: true, where: CARRIED[field] }, { by, field: 'bytes', top: 1, spreads: true, windowMs }];
  const { search, topMax } = planSeries(query, grouping);
  const all = rank((await searches.rows({ ...selection, ...search, top: null }, { peaks: 'true' })).rows, field);
  if (all.length === 0) return { links: [], count: 0, unknown: [] };
  const groupCount = (/** @type {number} */ linkCount) => sum(all.slice(0, linkCount).map(({ rowCount }) => rowCount));
  const keys = all.slice(0, LINKS_MAX).filter((_, at) => at === 0 || groupCount(at + 1) <= topMax).map(({ key }) => key);
  const where = [`${field} in {${keys.map(([, index]) => index)}}`, `(${filterFor(field, keys)})`, CARRIED[field]].filter(Boolean).join(' and ');
  const series = await loadSeries(searches, { ...selection, where }, query, { ...grouping, top: groupCount(keys.length) });
  // These fields are optional.
  searches.warn(series.end.warnings.filter((text) => !/`(discarded|\w+_speed)`$/.test(text)));
  const details = await loadDetails(searches, topic, query, by.slice(0, 2), keys);
  const links = keys.flatMap((key, at) => {
    const [{ speed }, own] = [all[at], series.groups.filter((group) => group.key?.slice(0, 2).join() === key.join())];
    // Each interval counts with the speed that the link had then.
    const scaled = (/** @type {(speed: number) => number} */ factor) => totalsOf(own.map((group) => (
      { ...group, amounts: group.amounts.map((bytes) => bytes * factor(Number(group.key?.[2]) || speed)) })));
    if (own.length === 0) return [];
    const [bits, percents] = [scaled(() => 8), scaled((then) => (then ? 800 / then : 0))];
    const names = key.map((value, index) => nameOf(by[index], details[at]) || String(value));
    return [{ field, key, names, speed: Number(details[at]?.get(by[2])) || speed, series, bits, percents, rate: series.describe(bits), use: series.describe(percents) }];
  });
  return { links, count: all.length, unknown: all.filter(({ speed }) => !speed).map(({ key }) => key[0]) };
}

/** @param {Link} link */
const directionOf = ({ field }) => field.replace('_if', '');

/** @param {Query} query @param {Link} one @param {number} index */
function row(query, one, index) {
  const { field, key, names, speed, series: { edges, stepMs, settled }, rate, use } = one;
  const explore = (/** @type {object} */ range) => link('explore', { ...shared(query), ...range, where: filterFor(field, [key]), by: 'src_addr,dst_addr', unit: 'bits' });
  const peakMs = edges[(speed ? one.percents : one.bits).reduce((best, amount, at, amounts) => (amount > amounts[best] ? at : best), 0)];
  const bits = (/** @type {number} */ number) => ({ text: measure(number, 'bit/s'), number });
  return [
    { text: names[0], node: element('span', { class: 'key' }, swatch(index < LINES_MAX ? colorAt(index) : ''), element('bdi', {}, names[0])) },
    { text: names[1], href: explore({}), title: `Show who used interface ${key[1]}` },
    directionOf(one),
    speed ? bits(speed) : '',
    bits(rate.average),
    bits(rate.p95),
    { ...bits(rate.peak), href: explore(between(peakMs, peakMs + stepMs)), title: 'Show who caused the peak' },
    ...[use.p95, use.peak].map((value) => (speed ? percent(value) : '')),
    { ...percent(emptyPercent(one.bits, settled)), meter: undefined },
  ];
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export async function mount(root, signal) {
  if (!parameters().has('range') && !parameters().has('since')) remember({ range: '7d' });
  const [searches, chips, tools, caption] = [new Searches(signal), element('div', { class: 'card chips' }), element('span', { class: 'tools' }), element('p', { class: 'quiet caption' })];
  root.append(chips, searches.notices, element('section', { class: 'card', 'aria-label': 'Chart' }, element('div', { class: 'toolbar' }, searches.status, tools), caption));
  try {
    const query = await loadQuery(['flow'], searches.signal);
    const inputs = storedSources(query.sources).filter(({ kind }) => kind === 'flow');
    chips.append(...(inputs.length > 1 ? inputs : []).map(({ input, topic }) => chip(input, changed({ topic }), topic === query.topic)),
      ...Object.entries(RANGES).map(([range, text]) => chip(text, changed({ range, since: null, until: null }), range === query.range)));
    tools.append(rangeButtons(query));
    const places = await Promise.all(Object.keys(CARRIED).map((field) => placeOf(searches, query, field)));
    const firstMs = Math.min(...places.map((place) => place.firstMs));
    // The time before the first flow would count as idle.
    if (firstMs < query.untilMs && firstMs - query.sinceMs > Math.max((query.untilMs - query.sinceMs) / 100, BILLING_MS)) {
      Object.assign(query, { range: 'custom', sinceMs: Math.min(firstMs, query.untilMs - BILLING_MS) });
      searches.notify('hint', `This range has no stored traffic before about ${timeText(firstMs)}, so the view starts there`);
    }
    caption.textContent = rangeText(query.sinceMs, query.untilMs);
    const directions = await Promise.all(places.map((place) => loadLinks(searches, query, place)));
    const links = directions.flatMap((each) => each.links).sort((one, other) => other.use.peak - one.use.peak || other.rate.peak - one.rate.peak);
    searches.signal.throwIfAborted();
    if (links.length === 0) return searches.setStatus('No stored flow of this time has an interface');

    const [{ speed, series }, unknown] = [links[0], [...new Set(directions.flatMap((each) => each.unknown))]];
    if (unknown.length) searches.notify('warning', `Interfaces without a speed are ranked last. Check gateway.snmp for ${counted(unknown.length, 'exporter')}, such as ${unknown.slice(0, 3).join(', ')}`);
    const advice = places.some(({ windowMs }) => windowMs > 1) ? '; to see it, choose the last hour' : '';
    if (query.nowMs - series.delayMs + 1000 < series.range.untilMs) searches.notify('hint', `The traffic of the last ${duration(Math.ceil(series.delayMs / 1000))} is incomplete${advice}`);
    searches.setStatus(`${speed ? 'Utilization in %' : 'bit/s'} of the fullest links`);
    const chart = new Chart({ height: 220, isStacked: false, onZoom: zoom }, signal);
    caption.before(chart.node);
    caption.append(` · intervals of ${duration(series.drawnMs / 1000)} · drag to zoom in`);
    const lines = links.slice(0, LINES_MAX).flatMap((one, index) => (one.series.drawnMs !== series.drawnMs || (speed && !one.speed) ? []
      : [{ label: [...one.names, directionOf(one)].join(' '), color: colorAt(index), values: one.series.drawn(speed ? one.percents : one.bits, 1) }]));
    chart.draw({ times: series.drawnEdges.slice(0, -1), series: lines, unit: speed ? '%' : 'bit/s' });
    const table = sortableTable('groups', ['router', 'interface', 'direction', 'latest speed', 'average', '95th percentile', 'peak', '95th utilization', 'peak utilization', 'time without flows'], 3);
    table.show(links.map((one, index) => row(query, one, index)));
    const isCut = directions.some((each) => each.count > each.links.length);
    const chosen = isCut ? ' Each direction shows only its fullest links.' : '';
    root.append(element('section', { class: 'card', 'aria-label': 'Links' }, table.node, element('p', { class: 'quiet caption' },
      `Select an interface or its peak to see who filled it. Peaks and percentiles use intervals of ${duration(series.stepMs / 1000)}. Time without flows counts as idle.${chosen}`)));
  } catch (error) {
    searches.fail(error);
  }
}

// The Links view: the preset of Explore that groups by interface, with one row for each direction.

import { changed, link, parameters } from './address.js';
import { Chart, colorAt, swatch } from './chart.js';
import { element } from './dom.js';
import { findDoubts, labelsOf, marksOf } from './doubts.js';
import { csvLine, save } from './download.js';
import { counted, duration, measure } from './format.js';
import { loadLines, loadLinks, sideOf } from './link-data.js';
import { eventsLink, QueryForm, zoom } from './query-form.js';
import { between, readQuery, selection, shared } from './query.js';
import { edgesOf, settledCount } from './rates.js';
import { showSearch } from './search-view.js';
import { BILLING_MS, COARSE_WARNING, loadStored, passedUntil } from './series.js';
import { asCounted, restricted } from './sources.js';
import { percent, sortableTable } from './table.js';
import { timeText } from './time.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {import('./search-view.js').SearchView} SearchView */
/** @typedef {import('./link-data.js').Side} Side */
/** @typedef {import('./link-data.js').Link & {doubts: import('./doubts.js').Doubt[][], stepMs: number}} Link */

const COLUMNS = ['router', 'interface', 'direction', 'latest speed', 'average', '95th percentile', 'peak', '95th utilization', 'peak utilization', 'time without flows'];
/** Number of links in the chart, and of rows until the user asks for all. */
const CHARTED_MAX = 5;
const ROWS_MAX = 1000;
const OVERFULL_PERCENT = 105;
const OVERFULL = { label: 'over 100 %', text: "A link's peak exceeds its speed. Check that speed, and the router's sampling rate and active timeout." };

/** @param {Query} query @param {Link} one @param {string} color */
function row(query, { id, names, filter, speed, rates, percents, idlePercent, peakMs, stepMs, doubts }, color) {
  const own = restricted(query, filter);
  const explore = (/** @type {object} */ range) => link('explore', { ...shared(own), ...range, by: 'src_addr,dst_addr', unit: 'bits' });
  const bits = (/** @type {number} */ number) => ({ text: measure(number, 'bit/s'), number });
  const [average, p95, peak] = marksOf(doubts).map((mark, at) => ({ ...bits(rates[at]), mark }));
  return [
    { text: names[0], node: element('span', { class: 'key' }, swatch(color), element('bdi', {}, names[0])) },
    { text: names[1], href: explore({}), title: `Show who used ${names[1]}` },
    { text: names[2], href: changed({ link: id }), title: 'Show a chart of both directions' },
    speed ? bits(speed) : '',
    average,
    p95,
    { ...peak, href: explore(between(peakMs, peakMs + stepMs)), title: 'Show who caused the peak' },
    ...percents.map((value) => (speed ? percent(value) : '')),
    { ...percent(idlePercent), meter: undefined },
  ];
}

/** @param {Link} one */
const csvRow = ({ names, speed, rates, percents, idlePercent, doubts }) => (
  [...names, speed, ...rates.map(Math.round), ...percents.map((value) => speed && Number(value.toFixed(3))), Number(idlePercent.toFixed(3)), labelsOf(doubts.flat()).join(', ')]);

/**
 * Returns both directions. Their range starts with the stored traffic, because earlier times would count as idle.
 * @param {import('./search.js').Searches} searches @param {Query} query
 */
async function loadSides(searches, query) {
  const sides = await Promise.all([sideOf(searches, query, 'in_if'), sideOf(searches, query, 'out_if')]);
  // A filter can leave one direction with only the flows, which do not reach back as far as the summary of the other.
  const firstMs = Math.max(...sides.map((side) => side.firstMs).filter((ms) => ms < query.untilMs));
  if (firstMs - query.sinceMs > Math.min(Math.max((query.untilMs - query.sinceMs) / 100, 60_000), 12 * BILLING_MS)) {
    const fullMs = Math.max(...sides.map((side) => side.fullMs).filter(Number.isFinite));
    const [{ query: inbound, windowMs }] = sides;
    const period = query.untilMs - fullMs >= BILLING_MS
      ? { sinceMs: fullMs }
      : (await loadStored(searches, selection(inbound), query, { by: [], field: 'bytes', top: 1, spreads: true, windowMs })).measured;
    for (const each of [query, ...sides.map((side) => side.query)]) Object.assign(each, { range: 'custom', ...period });
    searches.remark(`This range has no stored traffic before about ${timeText(firstMs)}, so the view starts there`);
  }
  return sides;
}

/** @param {import('./link-data.js').Link} one @param {number} spanMs @returns {import('./doubts.js').Figure} */
function figureOf({ side: { field }, exporter, indexes, rates, peakMs }, spanMs) {
  const [average, p95, peak] = rates.map((rate) => rate / 8);
  const total = (average * spanMs) / 1000;
  const parts = indexes.map((index) => ({ exporter, [field]: index, bytes: total / indexes.length }));
  return { total, average, p95, peak, peakMs, parts, owns: (row) => row.exporter === exporter && indexes.includes(Number(row[field])) };
}

/**
 * Returns the selected links with their doubts, by their 95th percentile: first as a share of their speed, then in bit/s.
 * @param {import('./search.js').Searches} searches @param {Side[]} sides
 */
async function loadRanked(searches, sides) {
  const chosen = parameters().get('link');
  const results = await Promise.all(sides.map(async (side) => {
    const result = await loadLinks(searches, side);
    const { range, stepMs, delayMs } = result;
    const links = result.links.filter(({ id }) => id === (chosen ?? id)).map((one) => ({ ...one, stepMs }));
    const isSettled = settledCount(edgesOf(range, stepMs), stepMs, range.nowMs - delayMs) > 0;
    return { ...result, links, isSettled, query: asCounted(side.query, result.counted), by: [side.field], field: 'bytes', figures: links.map((one) => figureOf(one, range.untilMs - range.sinceMs)) };
  }));
  const [{ range, isCoarse }] = results;
  const delayMs = Math.max(...results.map((each) => each.delayMs));
  const doubts = await findDoubts(searches, ['average', 'p95', 'peak'], results);
  const links = results.flatMap((result) => result.links).map((one, index) => (
    { ...one, doubts: doubts[index].map((own, at) => (one.percents[at - 1] > OVERFULL_PERCENT ? [...own, OVERFULL] : own)) }));
  if (isCoarse) searches.notify('warning', COARSE_WARNING);
  if (links.some(({ doubts }) => doubts[2].includes(OVERFULL))) searches.notify('warning', OVERFULL.text);
  const unknown = [...new Set(links.filter(({ speed }) => !speed).map(({ exporter }) => exporter))];
  if (unknown.length) searches.advise('some links have no speed', `Interfaces without a speed are ranked last. Check \`gateway.snmp\` for ${counted(unknown.length, 'exporter')}, such as ${unknown.slice(0, 3).join(', ')}`);
  const advice = sides.some(({ windowMs }) => windowMs > 1) ? '; to see it, choose the last hour' : '';
  if (range.nowMs - delayMs + 1000 < range.untilMs) searches.remark(`The traffic of the last ${duration(Math.ceil(delayMs / 1000))} is incomplete${advice}`);
  links.sort((one, other) => Number(!one.speed) - Number(!other.speed) || other.percents[0] - one.percents[0] || other.rates[1] - one.rates[1] || other.rates[2] - one.rates[2]);
  return { links, delayMs, isComplete: results.every(({ end }) => end.incomplete.length === 0) };
}

/**
 * Draws both directions of some links. Returns the unit.
 * @param {SearchView} view @param {Chart} chart @param {Side[]} sides @param {Link[]} links @param {(link: {id: string}) => string} colorOf
 */
async function drawChart(view, chart, sides, links, colorOf) {
  const windowMs = Math.max(...sides.map((side) => side.windowMs));
  const lines = (await Promise.all([...Map.groupBy(links, ({ side }) => side)].map(([side, own]) => loadLines(view.searches, side, own, windowMs)))).flat();
  const [{ series }, isShare] = [lines[0], !parameters().has('link') && links.every(({ speed }) => speed)];
  chart.draw({
    times: series.drawnEdges.slice(0, -1),
    series: lines.map(({ link: one, values }) => (
      { label: one.names.join(' '), color: colorOf(one), isDashed: one.side.field === 'out_if', values: values.map((rate) => (isShare ? (100 * rate) / Number(one.speed) : rate)) })),
    unit: isShare ? '%' : 'bit/s',
    pendingMs: series.pendingMs,
  });
  view.describe(series.range, `intervals of ${duration(series.drawnMs / 1000)}`, 'solid: in, dashed: out', 'drag to zoom in');
  return isShare ? '% of the latest speed' : 'bit/s';
}

/** @param {SearchView} view @param {Query} asked */
async function show(view, asked) {
  const { searches } = view;
  const chart = view.addChart(new Chart({ height: 220, isStacked: false, onZoom: zoom }, view.signal));
  asked.bothDirections = parameters().get('both') !== '0';
  view.showQuery(asked);
  view.addTools(asked);
  const query = { ...asked, untilMs: passedUntil(asked) };
  if (parameters().has('link')) view.tools.append(element('a', { id: 'all-links', class: 'button', href: changed({ link: null }) }, 'All links'));
  const sides = await loadSides(searches, query);
  const { links, delayMs, isComplete } = await loadRanked(searches, sides);
  searches.signal.throwIfAborted();
  const chosen = parameters().has('link') ? [...new Set(links.map(({ filter }) => filter))].join(' or ') : '';
  view.tools.append(eventsLink(restricted(query, chosen && `(${chosen})`), delayMs));
  chart.node.hidden = links.length === 0;
  if (links.length === 0) {
    searches.setStatus('No matching flow of this time has an interface');
    return false;
  }

  const ids = [...new Set(links.map(({ id }) => id))];
  const colors = new Map(ids.slice(0, CHARTED_MAX).map((id, rank) => [id, colorAt(rank)]));
  const colorOf = (/** @type {{id: string}} */ { id }) => colors.get(id) ?? '';
  const rowsMax = parameters().get('top') === 'all' ? Infinity : Number(parameters().get('top')) || ROWS_MAX;
  const table = sortableTable('groups', COLUMNS, 3, rowsMax);
  table.show(links.map((one) => row(query, one, colorOf(one))));
  view.offerCsv(() => save('links', 'csv', isComplete, [[...COLUMNS, 'doubts'], ...links.map(csvRow)].map(csvLine)));
  view.showTable('Links', table.node, [
    'Select an interface or its peak to see who filled it, or its direction for a chart.',
    `Peaks and percentiles use intervals of ${duration(links[0].stepMs / 1000)}. Time without flows counts as idle.`,
    query.where && 'The figures have only the traffic that matches the filter.',
    links.length > rowsMax && element('a', { href: changed({ top: 'all' }) }, `Show all ${counted(links.length, 'row')}`),
  ]);
  const unit = await drawChart(view, chart, sides, links.filter(colorOf), colorOf);
  searches.setStatus(`${ids.length > 1 ? `The fullest of ${counted(ids.length, 'link')}` : links[0].names.slice(0, 2).join(' ')}, in ${unit}`);
  return true;
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export function mount(root, signal) {
  showSearch(root, new QueryForm(readQuery(), signal), ['flow'], signal, show);
}

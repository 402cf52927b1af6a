// The Explore view: groups the selected events by any fields, as a stacked chart and a table.

import { link, parameters, remember } from './address.js';
import { Chart } from './chart.js';
import { completions } from './combobox.js';
import { element } from './dom.js';
import { groupDoubts, otherWarnings } from './doubts.js';
import { covers } from './filter.js';
import { counted, duration } from './format.js';
import { distinctTable, groupTable, saveGroups } from './groups.js';
import { isDetail, isInterface, loadDetails, nameOf } from './names.js';
import { eventsLink, field, QueryForm, select, textInput, zoom } from './query-form.js';
import { readQuery, selection, shared, times } from './query.js';
import { showSearch } from './search-view.js';
import { keyText, loadPrevious, loadStored, totalsOf } from './series.js';
import { asCounted, summaryOf } from './sources.js';
import { DAY_MS, rangeText, timeText } from './time.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {import('./search-view.js').SearchView} SearchView */
/** @typedef {{rate: string, total: string, field?: string, factor: number}} Unit `factor` converts the total's unit to the rate's. */

/** @type {Record<string, Unit>} */
const UNITS = {
  events: { rate: 'events/s', total: 'events', factor: 1 },
  bits: { rate: 'bit/s', total: 'B', field: 'bytes', factor: 8 },
  packets: { rate: 'packets/s', total: 'packets', field: 'packets', factor: 1 },
};
/** The usual groups for each kind of input. The first is the default. */
const GROUPS = {
  flow: ['src_addr', 'dst_addr', '*_addr', 'src_addr,dst_addr', 'src_addr/24/48', 'service_port,protocol', 'exporter', 'exporter,in_if'],
  syslog: ['hostname', 'app', 'severity', 'hostname,app', 'source'],
  other: ['topic'],
};
const TOPS = ['5', '10', '20', '50', '100'];
const FILTER_NOTE = 'Select a value to filter by it.';

/**
 * Returns the usual groups and unit for the rows of a summary. The exporter only tells interfaces apart.
 * @param {import('./query.js').Source['summaries'][number]} summary
 */
function viewOf({ by, sum: [first = 'count'] }) {
  const keys = by.filter((name) => !isDetail(name, by) && name !== 'sampling_rate' && !(name === 'in_external' && by.includes('in_if')));
  const shown = keys.filter((name) => name !== 'exporter' || keys.length === 1 || keys.some(isInterface));
  return { by: shown.join() || 'none', unit: first === 'bytes' ? 'bits' : `sum:${first}` };
}

/** @param {Query} query */
function readOptions(query) {
  const [{ kind }, values, summary] = [query, parameters(), summaryOf(query)];
  const view = summary ? viewOf(summary) : { by: GROUPS[kind][0], unit: kind === 'flow' ? 'bits' : 'events' };
  const [by, unitName] = [values.get('by') ?? view.by, values.get('unit') ?? view.unit];
  const name = unitName.slice('sum:'.length);
  const isSum = unitName.startsWith('sum:');
  const isTraffic = /^(bits|packets|sum:bytes|sum:packets)$/.test(unitName);
  const isOn = (/** @type {string} */ option, /** @type {boolean} */ usual) => (values.has(option) ? values.get(option) !== '0' : usual);
  return {
    by: by === 'none' ? [] : by.split(',').map((each) => each.trim()).filter(Boolean),
    unitName: isSum || Object.hasOwn(UNITS, unitName) ? unitName : 'events',
    unit: isSum ? { rate: `${name}/s`, total: name, field: name, factor: 1 } : UNITS[Object.hasOwn(UNITS, unitName) ? unitName : 'events'],
    top: Number(TOPS.find((top) => top === values.get('top')) ?? 10),
    distinct: values.get('distinct') ?? '',
    compares: isOn('compare', false),
    spreads: isOn('spread', isTraffic || kind === 'flow' || values.has('step') || Boolean(summary)),
    // A server's replies would count as its own contacts.
    bothDirections: isOn('both', isTraffic && !values.get('distinct')),
    windowMs: Math.max(Math.round(1000 * Number(values.get('step'))) || (summary?.every_ms ?? 1), 1),
  };
}
/** @typedef {ReturnType<typeof readOptions>} Options */

/**
 * Returns links to the summaries of the selected input, if the time range is long or one of them is shown.
 * @param {QueryForm} form @param {Query} query
 */
function summaryChips(form, { sources, topic, sinceMs, untilMs }) {
  const offered = sources.filter((source) => source.summaries.some((each) => each.topic === topic) || (source.topic !== null && covers(topic, source.topic) && untilMs - sinceMs >= DAY_MS));
  const summaries = [...new Map(offered.flatMap((source) => source.summaries).map((each) => [each.topic, each])).values()];
  const chips = summaries.map((each) => form.topicChip(`${viewOf(each).by.replaceAll(',', ' + ')} · ${duration(each.every_ms / 1000)}`, each.topic));
  return chips.length ? [element('span', { class: 'option' }, 'Summaries, for long ranges:'), ...chips] : [];
}

/**
 * Adds the controls for the groups and the unit to the form. Returns a function that sets them.
 * @param {QueryForm} form
 */
function addControls(form) {
  const by = textInput('by', 'none');
  const distinct = textInput('distinct', 'none');
  const offered = element('div', { id: 'offered', class: 'chips' });
  const unit = select('unit', {}, '', (value) => form.submit(() => ({ unit: value })));
  const top = select('top', Object.fromEntries(TOPS.map((count) => [count, count])), '', (value) => form.submit(() => ({ top: value })));
  const spread = element('input', { id: 'spread', type: 'checkbox', onchange: () => form.submit(() => ({ spread: Number(spread.checked) })) });
  const title = 'Divide each flow among the intervals that it spans, instead of counting it when it was stored';
  const spreadLabel = element('label', { class: 'option', title }, spread, 'spread long flows');
  const compare = element('input', { id: 'compare', type: 'checkbox', onchange: () => form.submit(() => ({ compare: compare.checked ? 1 : null })) });
  const fields = (/** @type {HTMLInputElement} */ input) => completions(input, (before) => form.suggestions.forGroups(form.topic(), before));
  form.extras.append(field('Unit', unit), field('Top', top), field('Group by', by, fields(by)), field('Rank by distinct', distinct, fields(distinct)),
    spreadLabel, element('label', { class: 'option' }, compare, 'compare with previous period'));
  form.node.append(offered);
  return (/** @type {Query} */ query, /** @type {Options} */ options) => {
    const shown = by.defaultValue = options.by.join();
    distinct.defaultValue = options.distinct;
    compare.checked = options.compares;
    form.extraValues = () => ({ distinct: distinct.value.trim(), ...(by.value === shown ? {} : { by: by.value.trim() || 'none' }) });
    unit.replaceChildren(...Object.entries({ ...UNITS, [options.unitName]: options.unit }).map(([name, { rate }]) => new Option(rate, name)));
    [unit.value, top.value, spread.checked, spreadLabel.hidden] = [options.unitName, String(options.top), options.spreads, query.kind !== 'flow' && !options.spreads && !parameters().has('spread')];
    offered.replaceChildren(...summaryChips(form, query));
    form.presets.replaceChildren(...GROUPS[query.kind].map((names) => form.chip(names.replaceAll(',', ' + '), names === shown && !options.distinct, () => ({ by: names, distinct: null }))));
    if (query.kind !== 'flow') return;
    form.presets.append(form.chip('scanners', shown === 'src_addr' && options.distinct === 'dst_addr', () => ({ by: 'src_addr', distinct: 'dst_addr' })),
      form.chip('links', false, () => ({ by: null, distinct: null }), (values) => link('links', { ...shared(query), ...values })));
  };
}

/** @param {SearchView} view @param {import('./search.js').End} end @param {string} measure @param {string[]} by */
function showOutcome({ searches }, end, measure, by) {
  searches.signal.throwIfAborted();
  searches.warn(end.warnings);
  searches.setStatus(end.matched ? `${measure}${by.length ? ` by ${by.join(', ')}` : ''} · ${counted(end.matched, 'event')}` : 'No events match');
}

/** @param {SearchView} view @param {Query} query @param {import('./groups.js').Options} options */
async function showDistinct(view, query, options) {
  const { by, distinct, top } = options;
  const { rows, end } = await view.searches.rows({ ...selection(query), ...times(query), by, distinct: [distinct], ...(by.length ? { sort: `distinct_${distinct}`, top } : {}) });
  showOutcome(view, end, `distinct ${distinct}`, by);
  view.tools.append(eventsLink(query, 0));
  view.describe(query);
  view.showTable('Groups', distinctTable(query, options, rows), [FILTER_NOTE, 'Distinct counts are estimates, with a standard error of 2.3 %.']);
  return end.matched > 0;
}

/** @param {SearchView} view @param {Query} query @param {import('./groups.js').Options} options */
async function showRates(view, query, options) {
  const { searches, form } = view;
  const { by, unit } = options;
  const chart = view.addChart(new Chart({ height: 280, isStacked: true, onZoom: zoom }, view.signal));
  const grouping = { ...options, field: unit.field };
  const series = await loadStored(searches, selection(query), query, grouping);
  const { groups, edges, settled, measured, stepMs, drawnMs } = series;
  view.tools.append(eventsLink(query, series.delayMs));
  const previous = options.compares ? await loadPrevious(searches, selection(query), series, grouping) : undefined;
  if (options.compares && !previous) searches.notify('warning', `${settled ? 'The log does not cover both periods' : 'This period is not complete yet'}, so there is no comparison`);
  chart.node.hidden = groups.length === 0;
  if (groups.length === 0) {
    showOutcome(view, series.end, unit.rate, by);
    view.describe(series.range);
    await view.explainEmpty(query, series.counted);
    return false;
  }
  const drawChart = (/** @type {import('./names.js').Fields[]} */ details) => {
    const drawn = groups.map(({ key, label, color, amounts }, index) => (
      { label: key?.map((value, at) => nameOf(by[at], details[index]) || keyText(by[at], value)).join(', ') || label, color, values: series.drawn(amounts, unit.factor) }));
    chart.draw({ times: series.drawnEdges, series: drawn, reference: previous?.line(unit.factor), unit: unit.rate, pendingMs: series.pendingMs });
  };
  drawChart([]);
  view.describe(series.range, `intervals of ${duration(drawnMs / 1000)}`, previous && 'dashed: the previous period', 'drag to zoom in');

  const doubts = await groupDoubts(searches, ['average', 'peak', 'p95'], { ...series, query: asCounted(query, series.counted), by, field: unit.field ?? 'count', isSettled: settled > 0 });
  showOutcome(view, { ...series.end, warnings: otherWarnings(series.end) }, unit.rate, by);
  const firstMs = edges[totalsOf(groups).findIndex(Boolean)];
  const delay = `Traffic is reported up to ${duration(Math.ceil(series.delayMs / 1000))} late`;
  if (settled === 0 && series.delayMs >= 1000) searches.remark(`${delay}, so these rates may still rise`);
  const table = groupTable(query, options, { ...series, doubts }, [], previous);
  view.offerCsv(() => saveGroups(options, { ...series, doubts }));
  view.showTable('Groups', table, [
    FILTER_NOTE,
    unit.field ? 'Flow counters are scaled by their sampling rates.' : 'Events are counted as stored, without scaling for sampling.',
    series.counted && !summaryOf(query) && `The filter \`${series.counted}\` is added, to count each packet once.`,
    by.includes('service_port') && 'A service has both its requests and its replies.',
    by.some((name) => name.startsWith('*_')) && 'A flow counts for both of its sides, so the totals have it twice.',
    series.isClipped && `Nothing is stored for the start of the range, so the average and the percentile cover ${rangeText(measured.sinceMs, measured.untilMs)}.`,
    firstMs - measured.sinceMs > 2 * drawnMs && `Nothing matches before ${timeText(firstMs)}, and that time counts as 0.`,
    stepMs < drawnMs && `The peak and the percentile use intervals of ${duration(stepMs / 1000)}.`,
    settled > 0 && settled < edges.length - 1 && `${delay}, so the average and the percentile end at ${timeText(edges[settled])}.`,
  ]);
  if (by.length && (await form.suggestions.fields(query.topic)).some((name) => isDetail(name, by))) {
    const details = await loadDetails(searches, query.topic, query, by, groups.flatMap(({ key }) => (key ? [key] : [])));
    drawChart(details);
    table.replaceWith(groupTable(query, options, { ...series, doubts }, details, previous));
  }
  return true;
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export function mount(root, signal) {
  const form = new QueryForm(readQuery(), signal);
  const showControls = addControls(form);
  showControls(readQuery(), readOptions(readQuery()));
  showSearch(root, form, ['flow', 'syslog'], signal, async (view, query) => {
    const options = readOptions(query);
    query.bothDirections = options.bothDirections;
    // Other links then keep the groups, also if they change the topic.
    remember({ by: options.by.join() || 'none', unit: options.unitName });
    view.showQuery(query);
    showControls(query, options);
    view.addTools(query);
    const hasTopicField = options.by.includes('topic') && (await form.suggestions.fields(query.topic)).includes('topic');
    return (options.distinct ? showDistinct : showRates)(view, query, { ...options, hasTopicField });
  });
}

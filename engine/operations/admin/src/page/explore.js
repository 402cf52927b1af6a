// The Explore view: groups the selected events by any fields, as a stacked chart and a table.

import { changed, parameters, remember } from './address.js';
import { Chart } from './chart.js';
import { completions } from './combobox.js';
import { button, element } from './dom.js';
import { covers } from './filter.js';
import { counted, duration } from './format.js';
import { distinctTable, groupTable, saveGroups } from './groups.js';
import { explainEmpty } from './hints.js';
import { isDetail, loadDetails, nameOf } from './names.js';
import { chip, field, NO_FIELDS, QueryForm, rangeButtons, select, switchLink, textInput, zoom } from './query-form.js';
import { loadQuery, readQuery, selection, times } from './query.js';
import { Searches } from './search.js';
import { keyText, loadPrevious, loadSeries, totalsOf } from './series.js';
import { DAY_MS, rangeText, timeText } from './time.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {{rate: string, total: string, field?: string, factor: number}} Unit `factor` converts the total's unit to the rate's. */

/** @type {Record<string, Unit>} */
const UNITS = {
  events: { rate: 'events/s', total: 'events', factor: 1 },
  bits: { rate: 'bit/s', total: 'B', field: 'bytes', factor: 8 },
  packets: { rate: 'packets/s', total: 'packets', field: 'packets', factor: 1 },
};
/** The usual groups for each kind of input. The first is the default. */
const GROUPS = {
  flow: ['src_addr', 'dst_addr', '*_addr', 'src_addr,dst_addr', 'src_addr/24/48', 'dst_port,protocol', 'exporter', 'exporter,in_if'],
  syslog: ['hostname', 'app', 'severity', 'hostname,app', 'source'],
  other: ['topic'],
};
const TOPS = ['5', '10', '20', '50', '100'];

/**
 * Returns the usual groups and unit for the rows of a summary.
 * @param {import('./query.js').Source['summaries'][number]} summary
 */
const viewOf = ({ by, sum: [first = 'count'] }) => ({ by: by.filter((name) => !isDetail(name, by)).join() || 'none', unit: first === 'bytes' ? 'bits' : `sum:${first}` });

/** @param {Query} query */
function readOptions({ kind, sources, topic }) {
  const values = parameters();
  const summary = sources.flatMap(({ summaries }) => summaries).find((each) => kind === 'other' && topic !== '#' && covers(each.topic, topic));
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
    bothDirections: isOn('both', isTraffic),
    windowMs: Math.max(Math.round(1000 * Number(values.get('step'))) || (summary?.every_ms ?? 1), 1),
  };
}
/** @typedef {ReturnType<typeof readOptions>} Options */

/**
 * Returns links to the summaries of the selected input, if the time range is long or one of them is shown.
 * @param {Query} query
 */
function summaryChips({ sources, topic, sinceMs, untilMs }) {
  const offered = sources.filter((source) => source.summaries.some((each) => each.topic === topic) || (source.topic !== null && covers(topic, source.topic) && untilMs - sinceMs >= DAY_MS));
  const summaries = [...new Map(offered.flatMap((source) => source.summaries).map((each) => [each.topic, each])).values()];
  const chips = summaries.map((each) => (
    chip(`${viewOf(each).by.replaceAll(',', ' + ')} · ${duration(each.every_ms / 1000)}`, changed({ ...NO_FIELDS, topic: each.topic, where: null, words: null, text: null }), each.topic === topic)));
  return element('div', { id: 'offered', class: 'chips' }, ...(chips.length ? [element('span', { class: 'option' }, 'Summaries, for long ranges:'), ...chips] : []));
}

/**
 * Adds the controls for the groups and the unit to the form. Returns a function that sets them.
 * @param {QueryForm} form
 */
function addControls(form) {
  const [by, distinct, usual] = [textInput('by', 'none'), textInput('distinct', 'none'), element('div', { class: 'chips' })];
  const unit = select('unit', {}, '', (value) => form.submit({ unit: value }));
  const top = select('top', Object.fromEntries(TOPS.map((count) => [count, count])), '', (value) => form.submit({ top: value }));
  const spread = element('input', { id: 'spread', type: 'checkbox', onchange: () => form.submit({ spread: Number(spread.checked) }) });
  const title = 'Divide each flow among the intervals that it spans, instead of counting it when it was stored';
  const spreadLabel = element('label', { class: 'option', title }, spread, 'spread long flows');
  const compare = element('input', { id: 'compare', type: 'checkbox', onchange: () => form.submit({ compare: compare.checked ? 1 : null }) });
  const fields = (/** @type {HTMLInputElement} */ input) => completions(input, (before) => form.suggestions.forGroups(form.topic(), before));
  form.extras.append(field('Unit', unit), field('Top', top), field('Group by', by, fields(by)), field('Rank by distinct', distinct, fields(distinct)),
    usual, spreadLabel, element('label', { class: 'option' }, compare, 'compare with previous period'));
  return (/** @type {Query} */ query, /** @type {Options} */ options) => {
    const shown = by.value = options.by.join();
    [distinct.value, compare.checked] = [options.distinct, options.compares];
    form.extraValues = () => ({ distinct: distinct.value.trim(), ...(by.value === shown ? {} : { by: by.value.trim() || 'none' }) });
    unit.replaceChildren(...Object.entries({ ...UNITS, [options.unitName]: options.unit }).map(([name, { rate }]) => new Option(rate, name)));
    [unit.value, top.value, spread.checked, spreadLabel.hidden] = [options.unitName, String(options.top), options.spreads, query.kind !== 'flow' && !options.spreads && !parameters().has('spread')];
    usual.replaceChildren(...GROUPS[query.kind].map((names) => chip(names.replaceAll(',', ' + '), changed({ by: names, distinct: null }), names === shown && !options.distinct)));
    if (query.kind === 'flow') usual.append(chip('scanners', changed({ by: 'src_addr', distinct: 'dst_addr', both: 0 }), shown === 'src_addr' && options.distinct === 'dst_addr'));
  };
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export async function mount(root, signal) {
  const [form, searches] = [new QueryForm(readQuery(), signal), new Searches(signal)];
  const showControls = addControls(form);
  showControls(readQuery(), readOptions(readQuery()));
  const [tools, caption] = [element('span', { class: 'tools' }), element('p', { class: 'quiet caption' })];
  const chart = new Chart({ height: 280, isStacked: true, onZoom: zoom }, signal);
  root.append(form.node, searches.notices, element('section', { class: 'card', 'aria-label': 'Chart' }, element('div', { class: 'toolbar' }, searches.status, tools), chart.node, caption));
  try {
    const query = await loadQuery(['flow', 'syslog'], searches.signal);
    const options = { ...readOptions(query), hasTopicField: false };
    const { by, unit, distinct } = options;
    query.bothDirections = options.bothDirections;
    // Other links then keep the groups, also if they change the topic.
    remember({ by: by.join() || 'none', unit: options.unitName });
    form.show(query, signal);
    showControls(query, options);
    form.node.append(summaryChips(query));
    tools.append(rangeButtons(query), switchLink(query, 'events', 'Show events'));
    if (!query.isRangeValid) searches.notify('warning', 'The time range in the link is invalid, so the last 15 minutes are shown');
    options.hasTopicField = by.includes('topic') && (await form.suggestions.fields(query.topic)).includes('topic');
    /** @param {Node} table @param {string} note */
    const showTable = (table, note) => root.append(element('section', { class: 'card', 'aria-label': 'Groups' }, table, element('p', { class: 'quiet caption' }, `Select a value to filter by it. ${note}`)));
    /** @param {import('./search.js').End} end @param {string} measure @param {{sinceMs: number, untilMs: number}} range */
    const showOutcome = (end, measure, range) => {
      searches.signal.throwIfAborted();
      searches.warn(end.warnings);
      searches.setStatus(end.matched ? `${measure}${by.length ? ` by ${by.join(', ')}` : ''} · ${counted(end.matched, 'event')}` : 'No events match');
      caption.textContent = rangeText(range.sinceMs, range.untilMs);
    };
    if (distinct) {
      chart.node.hidden = true;
      const { rows, end } = await searches.rows({ ...selection(query), ...times(query), by, distinct: [distinct], ...(by.length ? { sort: `distinct_${distinct}`, top: options.top } : {}) });
      showOutcome(end, `distinct ${distinct}`, query);
      return showTable(distinctTable(query, options, rows), 'Distinct counts are estimates, with a standard error of 2.3 %.');
    }

    const grouping = { ...options, field: unit.field };
    const series = await loadSeries(searches, selection(query), query, grouping);
    const { groups, edges, settled, stepMs, drawnMs } = series;
    const previous = options.compares ? await loadPrevious(searches, selection(query), series, grouping) : undefined;
    if (options.compares && !previous) searches.notify('warning', `${settled ? 'The log does not cover both periods' : 'This period is not complete yet'}, so there is no comparison`);
    showOutcome(series.end, unit.rate, series.range);
    chart.node.hidden = groups.length === 0;
    if (groups.length === 0) return await explainEmpty(query, searches, form.suggestions);

    const firstMs = edges[totalsOf(groups).findIndex(Boolean)];
    const delay = `Traffic is reported up to ${duration(Math.ceil(series.delayMs / 1000))} late`;
    if (settled === 0) searches.notify('warning', `${delay}, so these rates may still rise`);
    const table = element('div');
    const draw = (/** @type {import('./names.js').Fields[]} */ details) => {
      const drawn = groups.map(({ key, label, color, amounts }, index) => (
        { label: key?.map((value, at) => nameOf(by[at], details[index]) || keyText(by[at], value)).join(', ') || label, color, values: series.drawn(amounts, unit.factor) }));
      chart.draw({ times: series.drawnEdges, series: drawn, reference: previous?.line(unit.factor), unit: unit.rate });
      table.replaceChildren(groupTable(query, options, series, details, previous));
    };
    draw([]);
    caption.append(` · intervals of ${duration(drawnMs / 1000)}${previous ? ' · dashed: the previous period' : ''} · drag to zoom in`);
    tools.append(button('download-csv', 'CSV', () => saveGroups(options, series)));
    showTable(table, [
      unit.field ? 'Flow counters are scaled by their sampling rates.' : 'Events are counted as stored, without scaling for sampling.',
      by.some((name) => name.startsWith('*_')) && 'A flow counts for both of its sides, so the totals have it twice.',
      firstMs - edges[0] > 2 * drawnMs && `Nothing matches before ${timeText(firstMs)}, and that time counts as 0.`,
      stepMs < drawnMs && `The peak and the percentile use intervals of ${duration(stepMs / 1000)}.`,
      settled > 0 && settled < edges.length - 1 && `${delay}, so the average and the percentile end at ${timeText(edges[settled])}.`,
    ].filter(Boolean).join(' '));
    if (by.length && (await form.suggestions.fields(query.topic)).some((name) => isDetail(name, by))) {
      draw(await loadDetails(searches, query.topic, query, by, groups.flatMap(({ key }) => (key ? [key] : []))));
    }
  } catch (error) {
    chart.node.hidden = !caption.textContent || chart.node.hidden;
    searches.fail(error);
  }
}

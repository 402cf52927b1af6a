// The Explore view: groups the selected events by any fields, as a stacked chart and a table.

import { changed, parameters, remember } from './address.js';
import { Chart, colorAt, swatch } from './chart.js';
import { completions } from './combobox.js';
import { csvLine, save } from './download.js';
import { button, element } from './dom.js';
import { keyCondition, valueText } from './filter.js';
import { counted, duration, measure } from './format.js';
import { explainEmpty } from './hints.js';
import { chip, field, QueryForm, rangeButtons, select, switchLink, textInput, valueLinks, zoom } from './query-form.js';
import { loadQuery, readQuery, selection, times } from './query.js';
import { edgesOf, ratesOf, settledCount, statistics, stepFor, sum } from './rates.js';
import { Searches } from './search.js';
import { sortableTable } from './table.js';
import { DAY_MS, rangeText, timeText } from './time.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {{rate: string, total: string, field?: string, factor: number}} Unit `factor` converts the total's unit to the rate's. */
/** @typedef {{label: string, color: string, key?: unknown[], amounts: number[]}} Group */

/** @type {Record<string, Unit>} */
const UNITS = {
  events: { rate: 'events/s', total: 'events', factor: 1 },
  bits: { rate: 'bit/s', total: 'B', field: 'bytes', factor: 8 },
  packets: { rate: 'packets/s', total: 'packets', field: 'packets', factor: 1 },
};
/** The usual groups for each kind of input. The first is the default. */
const GROUPS = {
  flow: ['src_addr', 'dst_addr', 'src_addr,dst_addr', 'src_addr/24/48', 'dst_port,protocol', 'exporter'],
  syslog: ['hostname', 'app', 'severity', 'hostname,app', 'source'],
  other: ['topic'],
};
const TOPS = ['5', '10', '20', '50', '100'];
/** The default of `eventstream search --spread`. */
const SPREAD_MS = 3_600_000;

/** @param {Query['kind']} kind */
function readOptions(kind) {
  const values = parameters();
  const [by, unitName] = [values.get('by') ?? GROUPS[kind][0], values.get('unit') ?? (kind === 'flow' ? 'bits' : 'events')];
  const name = unitName.slice('sum:'.length);
  const isSum = unitName.startsWith('sum:');
  const isTraffic = /^(bits|packets|sum:bytes|sum:packets)$/.test(unitName);
  const isOn = (/** @type {string} */ option, /** @type {boolean} */ usual) => (values.has(option) ? values.get(option) !== '0' : usual);
  return {
    by: by === 'none' ? [] : by.split(',').map((each) => each.trim()).filter(Boolean),
    unitName: isSum || Object.hasOwn(UNITS, unitName) ? unitName : 'events',
    unit: isSum ? { rate: `${name}/s`, total: name, field: name, factor: 1 } : UNITS[Object.hasOwn(UNITS, unitName) ? unitName : 'events'],
    top: TOPS.find((top) => top === values.get('top')) ?? '10',
    spreads: isOn('spread', isTraffic || kind === 'flow' || values.has('step')),
    bothDirections: isOn('both', isTraffic),
    // The rows of a summary arrive once per window, so an interval must have whole windows.
    windowMs: Math.max(Math.round(1000 * Number(values.get('step'))) || 1, 1),
  };
}
/** @typedef {ReturnType<typeof readOptions>} Options */

/**
 * Adds the controls for the groups and the unit to the form. Returns a function that sets them.
 * @param {QueryForm} form
 */
function addControls(form) {
  const [by, usual] = [textInput('by', 'none'), element('div', { class: 'chips' })];
  const unit = select('unit', {}, '', (value) => form.submit({ unit: value }));
  const top = select('top', Object.fromEntries(TOPS.map((count) => [count, count])), '', (value) => form.submit({ top: value }));
  const spread = element('input', { id: 'spread', type: 'checkbox', onchange: () => form.submit({ spread: Number(spread.checked) }) });
  const title = 'Divide each flow among the intervals that it spans, instead of counting it when it was stored';
  const spreadLabel = element('label', { class: 'option', title }, spread, 'spread long flows');
  form.extras.append(field('Unit', unit), field('Top', top), field('Group by', by, completions(by, (before) => form.suggestions.forGroups(form.topic(), before))), usual, spreadLabel);
  return (/** @type {Query} */ query, /** @type {Options} */ options) => {
    const shown = by.value = options.by.join();
    form.extraValues = () => (by.value === shown ? {} : { by: by.value.trim() || 'none' });
    unit.replaceChildren(...Object.entries({ ...UNITS, [options.unitName]: options.unit }).map(([name, { rate }]) => new Option(rate, name)));
    [unit.value, top.value, spread.checked, spreadLabel.hidden] = [options.unitName, options.top, options.spreads, query.kind !== 'flow' && !options.spreads && !parameters().has('spread')];
    usual.replaceChildren(...GROUPS[query.kind].map((fields) => chip(fields.replaceAll(',', ' + '), changed({ by: fields }), fields === shown)));
  };
}

/** @param {string} name @param {unknown} value */
const keyText = (name, value) => (value === null ? '(none)' : value === '' ? '(empty)' : valueText(name, value));

/** @param {import('./search.js').Amounts} amounts @param {string[]} by @returns {Group[]} */
function groupsOf({ series, totals, has_other: hasOther }, by) {
  const groups = series.map(({ key, amounts }, rank) => (
    { key, label: key.map((value, at) => keyText(by[at], value)).join(', ') || 'all', color: colorAt(rank), amounts: amounts.map(toNumber) }));
  const rest = totals.map((total, at) => toNumber(total) - sum(groups.map(({ amounts }) => amounts[at])));
  return hasOther ? [...groups, { label: 'other', color: 'color-other', amounts: rest }] : groups;
}

/**
 * Converts an amount that `parseJson` has kept as text because of its size.
 * @param {unknown} amount
 */
const toNumber = (amount) => (typeof amount === 'number' ? amount : Number(JSON.stringify(amount)));

/**
 * Returns the cells that name a group.
 * @param {Query} query @param {string[]} by @param {Group} group @param {boolean} hasTopicField
 */
function keyCells(query, by, { key, label, color }, hasTopicField) {
  return (by.length ? by : ['']).map((name, at) => {
    const text = key?.length ? keyText(name, key[at]) : at === 0 ? label : '';
    /** @type {import('./dom.js').Child} */
    let content = text;
    // A topic filter is faster than a condition on the topic.
    if (key && name === 'topic' && !hasTopicField) content = element('a', { class: 'include', href: changed({ topic: text, by: name === by.join() ? null : by.join() }) }, element('bdi', {}, text));
    else if (key?.length && !name.includes('`')) content = valueLinks(query, keyCondition(name, key[at], query.kind !== 'other'), text);
    return { text, node: element('span', { class: 'key' }, ...(at === 0 ? [swatch(color)] : []), content) };
  });
}

/**
 * @param {Query} query @param {Options} options @param {Group[]} groups
 * @param {(amounts: number[]) => ReturnType<typeof statistics>} describe @param {boolean} hasTopicField
 */
function groupTable(query, { by, unit }, groups, describe, hasTopicField) {
  const all = { label: 'all', color: '', amounts: groups[0].amounts.map((_, at) => sum(groups.map(({ amounts }) => amounts[at]))) };
  const table = sortableTable('groups', [...by.length ? by : ['group'], 'average', 'peak', '95th percentile', 'total', 'share'], Math.max(by.length, 1));
  const row = (/** @type {Group} */ group) => {
    const { total, average, peak, p95 } = describe(group.amounts);
    const share = (100 * total) / (sum(all.amounts) || 1);
    return [
      ...keyCells(query, by, group, hasTopicField),
      ...[average, peak, p95].map((rate) => ({ text: measure(rate * unit.factor, unit.rate), number: rate * unit.factor })),
      { text: measure(total, unit.total), number: total, title: total.toLocaleString('en') },
      { text: `${share.toFixed(1)} %`, number: share, meter: share },
    ];
  };
  table.show(groups.filter(({ key }) => key).map(row), [...groups.filter(({ key }) => !key), ...(groups.length > 1 ? [all] : [])].map(row));
  return table.node;
}

/**
 * @param {Options} options @param {Group[]} groups @param {(amounts: number[]) => ReturnType<typeof statistics>} describe
 * @param {boolean} isComplete
 */
function saveGroups({ by, unit }, groups, describe, isComplete) {
  const head = [...by, 'other', ...['average', 'peak', 'p95'].map((name) => `${name} ${unit.rate}`), unit.field ?? 'count'];
  const rows = groups.map(({ key, amounts }) => {
    const { total, average, peak, p95 } = describe(amounts);
    return [...by.map((_, at) => key?.[at]), key ? null : true, ...[average, peak, p95].map((rate) => rate * unit.factor), total];
  });
  save('groups', 'csv', isComplete, [head, ...rows].map(csvLine));
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export async function mount(root, signal) {
  const [form, searches] = [new QueryForm(readQuery(), signal), new Searches(signal)];
  const showControls = addControls(form);
  showControls(readQuery(), readOptions(readQuery().kind));
  const [tools, caption] = [element('span', { class: 'tools' }), element('p', { class: 'quiet caption' })];
  const chart = new Chart({ height: 280, isStacked: true, onZoom: zoom }, signal);
  root.append(form.node, searches.notices, element('section', { class: 'card', 'aria-label': 'Chart' }, element('div', { class: 'toolbar' }, searches.status, tools), chart.node, caption));
  try {
    const query = await loadQuery(['flow', 'syslog'], searches.signal);
    const options = readOptions(query.kind);
    const { by, unit } = options;
    query.bothDirections = options.bothDirections;
    // Other links then keep the groups, also if they change the topic.
    remember({ by: by.join() || 'none', unit: options.unitName });
    form.show(query, signal);
    showControls(query, options);
    tools.append(rangeButtons(query), switchLink(query, 'events', 'Show events'));
    if (!query.isRangeValid) searches.notify('warning', 'The time range in the link is invalid, so the last 15 minutes are shown');
    // The future would lower the average.
    const range = { sinceMs: query.sinceMs, untilMs: query.nowMs > query.sinceMs ? Math.min(query.untilMs, query.nowMs) : query.untilMs };
    const stepMs = stepFor(range.untilMs - range.sinceMs, options.windowMs);
    const search = {
      ...selection(query), ...times(range), every: `${stepMs}ms`, by, sum: unit.field ? [unit.field] : [],
      top: by.length ? Number(options.top) : null, spread: options.spreads ? `${Math.min(Math.max(SPREAD_MS, stepMs), DAY_MS)}ms` : null,
    };
    /** @type {Group[]} */
    let groups = [];
    let delayMs = 0;
    const end = await searches.read(search, { chart: 'true' }, (line) => line.chart && ([groups, delayMs] = [groupsOf(line.chart, by), line.chart.delay_ms]));
    const hasTopicField = by.includes('topic') && (await form.suggestions.fields(query.topic)).includes('topic');
    searches.signal.throwIfAborted();
    searches.warn(end.warnings);
    searches.setStatus(end.matched ? `${unit.rate}${by.length ? ` by ${by.join(', ')}` : ''} · ${counted(end.matched, 'event')}` : 'No events match');
    caption.textContent = rangeText(range.sinceMs, range.untilMs);
    chart.node.hidden = groups.length === 0;
    if (groups.length === 0) return await explainEmpty(query, searches, form.suggestions);

    const edges = edgesOf(range, stepMs);
    const settled = settledCount(edges, stepMs, query.nowMs - delayMs);
    const delay = `Traffic is reported up to ${duration(Math.ceil(delayMs / 1000))} late`;
    if (settled === 0) searches.notify('warning', `${delay}, so these rates may still rise`);
    const describe = (/** @type {number[]} */ amounts) => statistics(amounts, edges, stepMs, settled || amounts.length);
    const series = groups.map(({ label, color, amounts }) => ({ label, color, values: ratesOf(amounts, edges, stepMs).map((rate) => rate * unit.factor) }));
    chart.draw({ times: edges, series, unit: unit.rate });
    caption.append(` · intervals of ${duration(stepMs / 1000)} · drag to zoom in`);
    tools.append(button('download-csv', 'CSV', () => saveGroups(options, groups, describe, end.incomplete.length === 0)));
    const note = unit.field ? 'Flow counters are scaled by their sampling rates.' : 'Events are counted as stored, without scaling for sampling.';
    const unsettled = settled > 0 && settled < edges.length - 1 ? ` ${delay}, so the average and the percentile end at ${timeText(edges[settled])}.` : '';
    root.append(element('section', { class: 'card', 'aria-label': 'Groups' }, groupTable(query, options, groups, describe, hasTopicField),
      element('p', { class: 'quiet caption' }, `Select a value to filter by it. ${note}${unsettled}`)));
  } catch (error) {
    chart.node.hidden = !caption.textContent || chart.node.hidden;
    searches.fail(error);
  }
}

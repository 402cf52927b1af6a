// The tables of Explore, with one row per group.

import { changed } from './address.js';
import { swatch } from './chart.js';
import { csvLine, save } from './download.js';
import { element } from './dom.js';
import { labelsOf, marksOf } from './doubts.js';
import { keyCondition } from './filter.js';
import { change, measure } from './format.js';
import { isInterface, nameOf, serviceOf } from './names.js';
import { valueLinks } from './query-form.js';
import { sum } from './rates.js';
import { keyText, toNumber, totalsOf } from './series.js';
import { percent, rate, sortableTable } from './table.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {import('./series.js').Series & {doubts: import('./doubts.js').Doubt[][][]}} Series */
/** @typedef {import('./explore.js').Options & {hasTopicField: boolean}} Options */

const UNMEASURED = { label: 'outside the period', text: 'All traffic of this group is outside the period of the averages, such as in the time that is still arriving. See its peak and total.' };

/**
 * Returns the cells that name a group.
 * @param {Query} query @param {Options} options @param {Omit<import('./series.js').Group, 'amounts'>} group
 * @param {import('./names.js').Fields} [details]
 */
function keyCells(query, { by, hasTopicField }, { key, label, color }, details) {
  return (by.length ? by : ['']).map((name, at) => {
    const text = key?.length ? nameOf(name, details) || keyText(name, key[at]) : at === 0 ? label : '';
    /** @type {import('./dom.js').Child} */
    let content = text;
    // A topic filter is faster than a condition on the topic.
    if (key && name === 'topic' && !hasTopicField) content = element('a', { class: 'include', href: changed({ topic: text, by: name === by.join() ? null : by.join() }) }, element('bdi', {}, text));
    else if (key?.length && !name.includes('`')) content = valueLinks(query, keyCondition(name, key[at], query.kind !== 'other'), element('span', { 'data-name': serviceOf(name, key[at]) }, text));
    return { text, node: element('span', { class: 'key' }, ...(at === 0 ? [swatch(color)] : []), content) };
  });
}

/**
 * Returns a group's total, and its average, peak and percentile with the doubts about each.
 * @param {Series} series @param {import('./series.js').Group} group
 */
function figuresOf({ describe, doubts, groups }, group) {
  const { total, average, peak, p95 } = describe(group.amounts);
  // The total is not among the groups, and its doubts come last.
  const own = doubts.at(groups.indexOf(group)) ?? [];
  return { total, rates: [average, peak, p95], doubts: peak > 0 && average === 0 ? [[UNMEASURED], own[1], [UNMEASURED]] : own };
}

/**
 * @param {Query} query @param {Options} options @param {Series} series @param {import('./names.js').Fields[]} details
 * @param {Awaited<ReturnType<typeof import('./series.js').loadPrevious>>} [previous]
 */
export function groupTable(query, options, series, details, previous) {
  const { groups } = series;
  const [{ by, unit }, all] = [options, { label: 'all', color: '', amounts: totalsOf(groups) }];
  const speeds = unit.rate === 'bit/s' ? details.map((fields) => Number(fields.get(`${by.find(isInterface)}_speed`))) : [];
  const extra = [...(speeds.some(Boolean) ? ['peak of latest speed'] : []), ...(previous ? ['change'] : [])];
  const table = sortableTable('groups', [...by.length ? by : ['group'], 'average', 'peak', '95th percentile', 'total', 'share', ...extra], Math.max(by.length, 1));
  const row = (/** @type {import('./series.js').Group} */ group) => {
    const [{ total, rates, doubts }, index] = [figuresOf(series, group), groups.indexOf(group)];
    const [[average, peak], marks] = [rates, marksOf(doubts)];
    const share = (100 * total) / (sum(all.amounts) || 1);
    return [
      ...keyCells(query, options, group, details[index]),
      ...rates.map((value, at) => ({ text: measure(value * unit.factor, unit.rate), number: value * unit.factor, mark: marks[at] })),
      { text: measure(total, unit.total), number: total, title: total.toLocaleString('en') },
      { text: `${share.toFixed(1)} %`, number: share, meter: share },
      ...(speeds.some(Boolean) ? [speeds[index] ? percent((100 * peak * unit.factor) / speeds[index]) : ''] : []),
      ...(previous ? [group.key ? change(previous.averageOf(group.key), average) : group === all ? change(previous.average, average) : ''] : []),
    ];
  };
  table.show(groups.filter(({ key }) => key).map(row), [...groups.filter(({ key }) => !key), ...(groups.length > 1 ? [all] : [])].map(row));
  return table.node;
}

/**
 * Shows the rows of a search that ranks by a distinct count.
 * @param {Query} query @param {Options} options @param {Record<string, unknown>[]} rows
 */
export function distinctTable(query, options, rows) {
  const { by, distinct } = options;
  const table = sortableTable('groups', [...by.length ? by : ['group'], `distinct ${distinct}`, 'events'], Math.max(by.length, 1));
  table.show(rows.filter((row) => !row.other).map((row) => [
    ...keyCells(query, options, { key: by.map((name) => row[`by_${name}`] ?? row[name] ?? null), label: 'all', color: '' }),
    ...[Math.min(toNumber(row[`distinct_${distinct}`]), toNumber(row.count)), toNumber(row.count)].map(rate),
  ]));
  return table.node;
}

/** @param {Options} options @param {Series} series */
export function saveGroups({ by, unit }, series) {
  const head = [...by, 'other', ...['average', 'peak', 'p95'].map((name) => `${name} ${unit.rate}`), unit.field ?? 'count', 'doubts'];
  const rows = series.groups.map((group) => {
    const [{ key }, { total, rates, doubts }] = [group, figuresOf(series, group)];
    return [...by.map((_, at) => key?.[at]), key ? null : true, ...rates.map((value) => value * unit.factor), total, labelsOf(doubts.flat()).join(', ')];
  });
  save('groups', 'csv', series.end.incomplete.length === 0, [head, ...rows].map(csvLine));
}

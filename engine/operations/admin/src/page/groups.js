// The tables of Explore, with one row per group.

import { changed } from './address.js';
import { swatch } from './chart.js';
import { csvLine, save } from './download.js';
import { element } from './dom.js';
import { keyCondition } from './filter.js';
import { change, measure } from './format.js';
import { isInterface, nameOf, serviceOf } from './names.js';
import { valueLinks } from './query-form.js';
import { sum } from './rates.js';
import { keyText, toNumber, totalsOf } from './series.js';
import { percent, rate, sortableTable } from './table.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {import('./series.js').Series} Series */
/** @typedef {import('./explore.js').Options & {hasTopicField: boolean}} Options */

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
 * @param {Query} query @param {Options} options @param {Series} series @param {import('./names.js').Fields[]} details
 * @param {Awaited<ReturnType<typeof import('./series.js').loadPrevious>>} [previous]
 */
export function groupTable(query, options, { groups, describe }, details, previous) {
  const [{ by, unit }, all] = [options, { label: 'all', color: '', amounts: totalsOf(groups) }];
  const speeds = unit.rate === 'bit/s' ? details.map((fields) => Number(fields.get(`${by.find(isInterface)}_speed`))) : [];
  const extra = [...(speeds.some(Boolean) ? ['peak of latest speed'] : []), ...(previous ? ['change'] : [])];
  const table = sortableTable('groups', [...by.length ? by : ['group'], 'average', 'peak', '95th percentile', 'total', 'share', ...extra], Math.max(by.length, 1));
  const row = (/** @type {import('./series.js').Group} */ group) => {
    const [{ total, average, peak, p95 }, index] = [describe(group.amounts), groups.indexOf(group)];
    const share = (100 * total) / (sum(all.amounts) || 1);
    return [
      ...keyCells(query, options, group, details[index]),
      ...[average, peak, p95].map((value) => ({ text: measure(value * unit.factor, unit.rate), number: value * unit.factor })),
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
export function saveGroups({ by, unit }, { groups, describe, end }) {
  const head = [...by, 'other', ...['average', 'peak', 'p95'].map((name) => `${name} ${unit.rate}`), unit.field ?? 'count'];
  const rows = groups.map(({ key, amounts }) => {
    const { total, average, peak, p95 } = describe(amounts);
    return [...by.map((_, at) => key?.[at]), key ? null : true, ...[average, peak, p95].map((value) => value * unit.factor), total];
  });
  save('groups', 'csv', end.incomplete.length === 0, [head, ...rows].map(csvLine));
}

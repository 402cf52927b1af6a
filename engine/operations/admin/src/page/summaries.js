// Shows each summary as a chart and a table, with a link to the stored events behind it.

import { go, link } from './address.js';
import { getJson, hasCode, messageOf } from './api.js';
import { Chart, colorAt, swatch } from './chart.js';
import { keepLoaded } from './connection.js';
import { element, hasSelection, update } from './dom.js';
import { shortText } from './filter.js';
import { measure } from './format.js';
import { serviceOf } from './names.js';
import { between, getSources } from './query.js';
import { clockText } from './time.js';

/**
 * An item in the response of `/summaries`.
 * @typedef {object} Summary
 * @property {string} input
 * @property {number} index
 * @property {string} topic
 * @property {number} start_ms
 * @property {number} end_ms
 * @property {string[]} columns
 * @property {number} key_count
 * @property {number | null} rank_column
 * @property {{id: string, cells: (string | number | null)[], is_other: boolean}[]} rows
 * @property {number} omitted_count
 * @property {number[]} times_ms
 * @property {{id: string, label: string, per_s: (number | null)[]}[]} lines
 */
/** @typedef {import('./address.js').Changes} Changes */

const POLL_INTERVAL_MS = 1000;
const CHART_HEIGHT = 150;

/**
 * Returns the parameters with which Explore shows the same traffic: from the input's records, or else from the rows.
 * @param {Summary} summary @param {import('./query.js').Source[]} sources
 * @returns {Changes | undefined}
 */
function exploration({ input, index, columns, key_count: keyCount, rank_column: rank, start_ms: startMs, end_ms: endMs }, sources) {
  const source = sources.find((each) => each.input === input);
  const spec = source?.summaries.find((each) => each.index === index);
  if (!source || !spec || rank === null) return undefined;
  /** @param {string} field */
  const unit = (field) => (field === 'bytes' ? 'bits' : field === 'packets' ? field : `sum:${field}`);
  if (source.topic === null) return { topic: spec.topic, by: columns.slice(0, keyCount).join() || 'topic', unit: unit(columns[rank]), step: (endMs - startMs) / 1000 };
  return { topic: source.topic, where: spec.where, by: spec.by.join() || 'none', unit: spec.sum.length ? unit(spec.sum[0]) : 'events' };
}

/**
 * Gives each new line a free color. The other lines keep theirs, even if their ranks change.
 * @param {Map<string, string>} previous @param {Summary['lines']} lines
 */
function assignColors(previous, lines) {
  const colors = new Map([...previous].filter(([id]) => lines.some((line) => line.id === id)));
  for (const { id } of lines.filter((line) => !colors.has(line.id))) {
    colors.set(id, lines.map((_, index) => colorAt(index)).find((color) => ![...colors.values()].includes(color)) ?? '');
  }
  return colors;
}

/**
 * Formats a key that is a protocol, a severity, a facility or a speed, and returns any other key as it is.
 * @param {string} column @param {string} key
 */
const keyText = (column, key) => (/^(0|[1-9]\d{0,14})$/.test(key) ? shortText(column, Number(key)) : key);

/** @param {Summary} summary @param {Map<string, string>} colors */
function table({ columns, key_count: keyCount, rank_column: rank, rows }, colors) {
  /** @param {Summary['rows'][number]} row */
  const cells = (row) => row.cells.map((value, column) => {
    if (column >= keyCount) return element('td', { title: value ?? '' }, typeof value === 'number' ? measure(value) : value ?? '');
    const text = row.is_other ? (column === 0 ? 'other' : '') : keyText(columns[column], `${value ?? '(none)'}`);
    const mark = column === 0 && rank !== null ? [swatch(colors.get(row.id) ?? '')] : [];
    return element('td', { class: 'text', title: text }, ...mark, element('bdi', { 'data-name': serviceOf(columns[column], Number(text)) }, text));
  });
  /** @param {'tbody' | 'tfoot'} name */
  const group = (name) => element(name, {}, ...rows.filter((row) => row.is_other === (name === 'tfoot')).map((row) => element('tr', {}, ...cells(row))));
  const heads = columns.map((name, column) => element('th', { scope: 'col', class: column < keyCount && 'text' }, name));
  return element('table', {}, element('thead', {}, element('tr', {}, ...heads)), group('tbody'), group('tfoot'));
}

/** @param {Summary} first @param {AbortSignal} signal */
function summaryCard(first, signal) {
  const [about, legend] = [element('p', { class: 'quiet' }), element('p', { class: 'legend' })];
  const [rows, anchor] = [element('div', { class: 'rows', tabindex: 0 }), element('a', { hidden: true }, 'Explore')];
  /** @type {Changes | undefined} */
  let target;
  let [colors, shownJson] = [new Map(), ''];
  const chart = new Chart({
    height: CHART_HEIGHT,
    isStacked: false,
    onZoom: (sinceMs, untilMs) => target && go(link('explore', { ...target, ...between(sinceMs, untilMs) })),
  }, signal);
  // uPlot suppresses the click that ends a drag.
  chart.node.addEventListener('click', () => target && anchor.click());
  const head = element('header', {}, element('h3', {}, `${first.topic} of ${first.input}`), about, anchor);
  const node = element('article', { class: first.rank_column === null ? 'card wide' : 'card' }, head, chart.node, legend, rows);

  /** @param {Summary} summary @param {import('./query.js').Source[]} sources */
  function show(summary, sources) {
    const { lines, times_ms: times, columns, rank_column: rank } = summary;
    target = exploration(summary, sources);
    anchor.hidden = !target;
    anchor.href = link('explore', { ...target, range: `${Math.ceil((summary.end_ms - (times[0] ?? summary.start_ms)) / 60_000) + 1}m` });
    if (shownJson === JSON.stringify(summary) || hasSelection(node)) return;
    [shownJson, colors] = [JSON.stringify(summary), assignColors(colors, lines)];
    const ranked = rank === null || columns[rank] === 'count' ? 'records' : columns[rank];
    const [unit, factor] = ranked === 'bytes' ? ['bit/s', 8] : [`${ranked}/s`, 1];
    about.textContent = [
      ...(lines.length ? [`chart in ${unit}`] : []),
      `table of ${measure((summary.end_ms - summary.start_ms) / 1000)} s until ${clockText(summary.end_ms)}`,
      ...(summary.omitted_count ? [`${summary.omitted_count} more rows not shown`] : []),
    ].join(' · ');
    chart.node.hidden = lines.length === 0;
    const named = (/** @type {string} */ label) => label.split(', ').map((key, at) => keyText(columns[at], key)).join(', ');
    const series = lines.map(({ id, label, per_s: rates }) => ({ label: named(label) || 'all', color: colors.get(id), values: rates.map((rate) => rate && rate * factor) }));
    if (lines.length) chart.draw({ times, series, unit });
    const withoutRow = series.filter((_, at) => !summary.rows.some((row) => row.id === lines[at].id));
    update(legend, withoutRow.map(({ color, label }) => element('span', {}, swatch(color), element('bdi', {}, label))));
    update(rows, [summary.rows.length ? table(summary, colors) : element('p', { class: 'quiet' }, 'No records in this window.')]);
  }
  return { node, show };
}

/**
 * Shows the summaries that have rows, of the inputs that `isShown` selects.
 * @param {AbortSignal} signal @param {(source?: import('./query.js').Source) => boolean} isShown
 * @returns {import('./overview.js').Panel}
 */
export function summaries(signal, isShown) {
  const [note, grid] = [element('p', { class: 'quiet' }), element('div', { class: 'cards' })];
  const node = element('section', { id: 'summaries', 'aria-label': 'Summaries', hidden: true }, element('h2', {}, 'Summaries'), note, grid);
  /** @type {Map<string, ReturnType<typeof summaryCard>>} */
  const cards = new Map();
  let decodes = false;

  async function refresh() {
    /** @type {Summary[]} */
    const published = await getJson('summaries', signal);
    /** @type {import('./query.js').Source[]} */
    const sources = (published.length && (await getSources(signal)).sources) || [];
    const all = published.filter(({ input, rows, lines }) => rows.length + lines.length > 0 && isShown(sources.find((source) => source.input === input)));
    const names = all.map(({ input, index, topic }) => JSON.stringify([input, index, topic]));
    if (names.join() !== [...cards.keys()].join()) {
      const kept = names.map((name, at) => cards.get(name) ?? summaryCard(all[at], signal));
      cards.clear();
      kept.forEach((card, at) => cards.set(names[at], card));
      grid.replaceChildren(...kept.map((card) => card.node));
    }
    [note.textContent, node.hidden] = ['', all.length === 0];
    all.forEach((summary, at) => cards.get(names[at])?.show(summary, sources));
    return POLL_INTERVAL_MS;
  }
  keepLoaded(signal, refresh, (error) => {
    if (!hasCode(error, 'not_allowed')) return;
    cards.clear();
    grid.replaceChildren();
    // The explanation matters only if an input has a decoder.
    [note.textContent, node.hidden] = [`Not shown: ${messageOf(error)}`, !decodes];
  });
  return { node, show: (now) => decodes = now.decoders.length > 0 };
}

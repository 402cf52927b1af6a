// The Logs view: reads the selected events page by page, around one event, or live.

import { changed, go, parameters } from './address.js';
import { button, element } from './dom.js';
import { saveEvents, saveLines } from './download.js';
import { EventTable } from './event-table.js';
import { addCalculated, CALCULATED, toEvent } from './event.js';
import { valueText } from './filter.js';
import { watchStalls } from './findings.js';
import { counted, duration } from './format.js';
import { Histogram } from './histogram.js';
import { Live } from './live.js';
import { loadPage, parseBoundary } from './paging.js';
import { QueryForm, switchLink } from './query-form.js';
import { between, NO_PAGE, readQuery, selection, times } from './query.js';
import { parseSearch, treeOf } from './search-syntax.js';
import { filterText, joined, leavesOf, requiredOf } from './search-tree.js';
import { showSearch } from './search-view.js';
import { SPREAD_MS } from './series.js';
import { restricted } from './sources.js';
import { DAY_MS, preciseText, toAddress, zone } from './time.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {import('./search-view.js').SearchView} SearchView */
/** @typedef {import('./search-tree.js').Tree} Tree */

const LEVELS = { 'all severities': '', 'warning and worse': 'warning', 'err and worse': 'err', 'crit and worse': 'crit', 'emerg': 'emerg' };
const LARGEST_COUNT = 100;

const isTurned = () => parameters().has('before') || parameters().has('after');

/**
 * Returns whether a part of a search tests nothing but the severity.
 * @param {Tree} tree
 */
const isLevel = (tree) => leavesOf(tree).every(({ leaf }) => leaf.type === 'test' && leaf.field === 'severity');

/**
 * Returns the least severe level that a search allows: an empty text for all, and `undefined` if no chip describes it.
 * @param {Query} query
 */
function levelOf(query) {
  const tree = treeOf(query);
  const tests = leavesOf(tree).map(({ leaf }) => leaf).filter(isLevel);
  const [test] = tests;
  if (tests.length === 0) return '';
  if (tests.length > 1 || !requiredOf(tree).includes(test) || test.type !== 'test' || test.operator !== '<=') return undefined;
  return /^\d$/.test(String(test.value)) ? valueText('severity', Number(test.value)) : test.value?.toLowerCase();
}

/**
 * Returns links that limit syslog messages to a severity, or remove that limit.
 * @param {QueryForm} form @param {Query} query
 */
const levelChips = (form, query) => Object.entries(LEVELS).map(([text, level]) => form.chip(text, level === levelOf(query), ({ where }) => {
  const others = requiredOf(treeOf({ where, words: '', text: '', ignoresCase: false })).filter((part) => !isLevel(part));
  return { where: filterText(joined('and', [...others, parseSearch(level && `severity <= ${level}`, query)])) };
}));

/**
 * Returns links that list the largest flows instead of the newest.
 * @param {QueryForm} form
 */
const sortChips = (form) => [null, 'bytes', 'packets', ...CALCULATED].map((sort) => (
  form.chip(sort ? `largest ${sort}` : 'newest', sort === parameters().get('sort'), () => ({ live: null, sort }))));

/**
 * Returns the query for the stored events, and a note on it. A figure counts a flow when it took place, so with `late`,
 * the query selects the flows of the range that were stored up to that many seconds after it.
 * @param {Query} query @returns {[Query, string?]}
 */
function asStored(query) {
  const lateMs = Math.min(1000 * Math.ceil(Number(parameters().get('late'))), DAY_MS);
  if (!(lateMs > 0)) return [query];
  const untilMs = Math.max(query.untilMs, Math.min(query.untilMs + lateMs, query.nowMs));
  const [oldest, since, until, latest] = [query.sinceMs - SPREAD_MS, query.sinceMs, query.untilMs, untilMs].map(toAddress);
  // A flow with times beyond these counts when it was stored.
  const isOutside = `start >= ${until} and start < ${latest} or start < ${since} and end <= ${since} and end > ${oldest}`;
  return [{ ...restricted(query, `not (${isOutside})`), untilMs }, `traffic of this time, reported up to ${duration(lateMs / 1000)} later`];
}

/**
 * Returns links to the neighboring pages. They fix the time range, so that no event leaves it while you read.
 * @param {Query} query @param {import('./paging.js').Page} page @param {string} place
 */
function pager({ sinceMs, untilMs }, { older, newer }, place) {
  const fixed = { ...between(sinceMs, untilMs), around: parameters().get('around') };
  /** @param {string} text @param {string} name @param {string} [boundary] */
  const step = (text, name, boundary) => element('a', { id: `${name}-${place}`, class: 'button', href: boundary && changed({ ...fixed, [name]: boundary }), 'aria-disabled': !boundary && 'true' }, text);
  return element('span', { class: 'group' }, step('‹ Newer', 'after', newer), step('Older ›', 'before', older));
}

/**
 * Returns the link to Explore. It uses both directions of flows by default, and a fixed `both=1` would apply to its presets.
 * @param {Query} query
 */
const exploreLink = (query) => switchLink(query, 'explore', 'Explore', query.kind === 'flow' && query.bothDirections ? { both: null } : {});

/** @param {SearchView} view @param {Node[]} children */
const addResults = (view, ...children) => view.root.appendChild(element('section', { id: 'results', class: 'card', 'aria-label': 'Events' }, ...children));

/** @param {SearchView} view @param {Query} query @param {import('./histogram.js').TimeRange} range @param {boolean} isLive */
function addHistogram(view, query, range, isLive) {
  const histogram = new Histogram(range, view.signal);
  const toggle = button('live', 'Live', () => go(changed(isLive ? { live: null } : { ...NO_PAGE, live: 1, range: query.range === 'custom' ? null : query.range, since: null, until: null, late: null })));
  toggle.ariaPressed = String(isLive);
  view.addTools(query, toggle, exploreLink(query));
  view.addChart(histogram.chart);
  return histogram;
}

/** @param {SearchView} view @param {Query} query */
async function showLive(view, query) {
  const table = new EventTable(query);
  const histogram = addHistogram(view, query, query, true);
  const results = Object.assign(addResults(view, element('div', { class: 'toolbar' }, element('p', { id: 'shown', class: 'quiet' }, 'Newest first'), table.chooser), table.node), { hidden: true });
  const live = new Live({
    searches: view.searches,
    histogram,
    show(events) {
      results.hidden = events.length === 0;
      table.show(events);
    },
  });
  // The rows must not move while the user clicks, selects or reads them.
  table.node.addEventListener('pointerdown', () => live.setPaused(true));
  table.node.addEventListener('focusin', () => table.node.querySelector('tbody :focus') && live.setPaused(true));
  view.tools.querySelector('#live')?.after(live.pauseButton);
  view.caption.textContent = `${histogram.unit} · drag to zoom in`;
  watchStalls(view.searches.notices, view.searches.signal);
  await live.follow(query);
  return true;
}

/**
 * @param {SearchView} view @param {Query} query @param {import('./paging.js').Page} page
 * @param {string} scope The events of a download. @param {(format: 'csv' | 'jsonl') => unknown} download
 */
function showPage(view, query, page, scope, download) {
  view.searches.signal.throwIfAborted();
  if (page.events.length === 0 && !page.older && !page.newer) return;
  const table = new EventTable(query);
  const downloads = element('span', { class: 'group' }, ...(/** @type {const} */ ([['csv', 'CSV'], ['jsonl', 'JSON']])).map(([format, text]) => (
    Object.assign(button(`download-${format}`, text, () => download(format)), { title: `Download ${scope}` }))));
  const shown = element('p', { id: 'shown', class: 'quiet' }, `${counted(page.events.length, 'event')} on this page, newest first`);
  table.show(page.events, page.anchor);
  addResults(view, element('div', { class: 'toolbar' }, shown, table.chooser, element('span', { class: 'tools' }, downloads, pager(query, page, 'top'))), table.node,
    element('div', { class: 'toolbar' }, element('span', { class: 'tools' }, pager(query, page, 'bottom'))));
}

/** @param {SearchView} view @param {Query} query */
async function showRange(view, query) {
  const { searches } = view;
  const [stored, note] = asStored(query);
  const histogram = addHistogram(view, query, stored, false);
  const search = { ...selection(stored), ...times(stored) };
  view.describe(query, note, histogram.unit, 'drag to zoom in');
  showPage(view, query, await loadPage(searches, search), 'all matching events in the time range', (format) => saveEvents(search, format, searches));
  await histogram.load(searches, search, stored, isTurned());
  const count = histogram.draw(stored);
  searches.setStatus(count ? counted(count, 'event') : 'No events match');
  histogram.chart.node.hidden = count === 0;
  if (count === 0) await view.explainEmpty(query);
  return count > 0;
}

/** @param {SearchView} view @param {Query} query @param {string} sort */
async function showLargest(view, query, sort) {
  const { searches } = view;
  const [stored, note] = asStored(query);
  const table = new EventTable(query);
  /** @type {import('./event.js').LogEvent[]} */
  const events = [];
  view.addTools(query, exploreLink(query));
  view.describe(query, note, 'flow counters are ranked after scaling by their sampling rates');
  const end = await searches.read({ ...selection(stored), ...times(stored), sort, top: LARGEST_COUNT }, {}, (line) => line.topic && events.push(toEvent(line)));
  searches.warn(end.warnings);
  searches.setStatus(events.length ? `${counted(events.length, 'event')} with the largest ${sort}` : 'No events match');
  events.forEach(addCalculated);
  table.show(events);
  if (events.length > 0) addResults(view, element('div', { class: 'toolbar' }, table.chooser), table.node);
  return events.length > 0;
}

/**
 * Shows the lines around an event. The time range does not apply, because a quiet sender's lines can be far apart.
 * @param {SearchView} view @param {Query} query @param {string} around
 */
async function showSurroundings(view, query, around) {
  const { searches } = view;
  const { time_ms: ms = query.sinceMs } = parseBoundary(around);
  searches.setStatus(`Surrounding lines of the event at ${preciseText(ms)} ${zone()}`);
  view.caption.textContent = 'These pages show the same sender, and continue beyond the time range.';
  view.tools.append(element('a', { class: 'button', href: changed(NO_PAGE) }, 'Show the time range'));
  const page = await loadPage(searches, selection(query));
  showPage(view, query, page, 'the events on this page', (format) => saveLines(page.events.map(({ line = '' }) => line).reverse(), format));
  if (!page.anchor && !isTurned()) searches.notify('warning', 'The event itself is not in the log, or does not match the filter');
  view.root.querySelector('tr[aria-current]')?.scrollIntoView({ block: 'center' });
  return true;
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export function mount(root, signal) {
  const form = new QueryForm(readQuery(), signal);
  showSearch(root, form, parameters().getAll('kind'), signal, (view, query) => {
    const around = parameters().get('around');
    const sort = parameters().get('sort');
    view.showQuery(query);
    form.presets.replaceChildren(...(query.kind === 'syslog' ? levelChips(form, query) : query.kind === 'flow' ? sortChips(form) : []));
    if (parameters().has('live') && query.range !== 'custom') return showLive(view, query);
    if (sort) return showLargest(view, query, sort);
    return around ? showSurroundings(view, query, around) : showRange(view, query);
  });
}

// The Logs view: reads the selected events page by page, around one event, or live.

import { changed, go, parameters } from './address.js';
import { button, element } from './dom.js';
import { saveEvents } from './download.js';
import { EventTable } from './event-table.js';
import { addCalculated, CALCULATED, toEvent } from './event.js';
import { narrowed } from './filter.js';
import { counted } from './format.js';
import { explainEmpty } from './hints.js';
import { Histogram } from './histogram.js';
import { Live } from './live.js';
import { loadPage, parseBoundary } from './paging.js';
import { chip, QueryForm, rangeButtons, switchLink } from './query-form.js';
import { between, loadQuery, NO_PAGE, readQuery, selection, times } from './query.js';
import { Searches } from './search.js';
import { preciseText, rangeText, zone } from './time.js';

/** @typedef {import('./query.js').Query} Query */

const LEVELS = { 'warning and worse': 'severity <= warning', 'err and worse': 'severity <= err', 'crit and worse': 'severity <= crit', 'emerg': 'severity <= emerg' };

const LARGEST_COUNT = 100;

const isTurned = () => parameters().has('before') || parameters().has('after');

/**
 * Returns links that limit syslog messages to a severity, or remove that limit.
 * @param {Query} query
 */
function levelChips({ where }) {
  const rest = where.replace(/(^| and )severity <= (warning|err|crit|emerg)$/, '');
  return element('div', { class: 'chips' }, ...Object.entries({ 'all severities': '', ...LEVELS }).map(([text, test]) => {
    const filter = test ? narrowed(rest, test) : rest;
    return chip(text, changed({ ...NO_PAGE, where: filter }), filter === where);
  }));
}

/** Returns links that list the largest flows instead of the newest. */
const sortChips = () => element('div', { class: 'chips' }, ...[null, 'bytes', 'packets', ...CALCULATED].map((sort) => (
  chip(sort ? `largest ${sort}` : 'newest', changed({ ...NO_PAGE, live: null, sort }), sort === parameters().get('sort')))));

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

/** The parts of the view. */
class LogView {
  tools = element('span', { class: 'tools' });
  caption = element('p', { class: 'quiet caption' });
  shown = element('p', { id: 'shown', class: 'quiet' });
  results = element('section', { id: 'results', class: 'card', 'aria-label': 'Events', hidden: true });

  /** @param {HTMLElement} root @param {AbortSignal} signal */
  constructor(root, signal) {
    this.form = new QueryForm(readQuery(), signal);
    this.searches = new Searches(signal);
    this.signal = signal;
    const head = element('section', { class: 'card', 'aria-label': 'Events over time' }, element('div', { class: 'toolbar' }, this.searches.status, this.tools), this.caption);
    root.append(this.form.node, this.searches.notices, head, this.results);
  }

  /** @param {Query} query @param {boolean} isLive */
  addHistogram(query, isLive) {
    const histogram = new Histogram(query, this.signal);
    const toggle = button('live', 'Live', () => go(changed(isLive ? { live: null } : { ...NO_PAGE, live: 1, range: query.range === 'custom' ? null : query.range, since: null, until: null })));
    toggle.ariaPressed = String(isLive);
    this.tools.append(rangeButtons(query), toggle, switchLink(query, 'explore', 'Explore'));
    this.caption.textContent = `${isLive ? '' : `${rangeText(query.sinceMs, query.untilMs)} · `}${histogram.unit} · drag to zoom in`;
    this.caption.before(histogram.chart.node);
    return histogram;
  }

  /** @param {Query} query */
  async showLive(query) {
    const table = new EventTable(query, () => live.setPaused(true));
    const live = new Live({
      searches: this.searches,
      histogram: this.addHistogram(query, true),
      show: (events, isSampled) => {
        table.show(events);
        this.results.hidden = events.length === 0;
        this.shown.textContent = isSampled ? 'Newest first; a sample, because they arrive too fast' : 'Newest first';
      },
    });
    this.tools.querySelector('#live')?.after(live.pauseButton);
    this.results.append(element('div', { class: 'toolbar' }, this.shown, table.chooser), table.node);
    await live.follow(query, this.signal);
  }

  /** @param {Query} query @param {import('./paging.js').Page} page @param {object} download The search for a download. */
  showPage(query, page, download) {
    const table = new EventTable(query, () => {});
    const downloads = element('span', { class: 'group' }, ...(/** @type {const} */ ([['csv', 'CSV'], ['jsonl', 'JSON']])).map(([format, text]) => (
      Object.assign(button(`download-${format}`, text, () => saveEvents(download, format, this.searches)), { title: 'Download all matching events in the time range' }))));
    table.show(page.events, page.anchor);
    this.shown.textContent = `${counted(page.events.length, 'event')} on this page, newest first`;
    this.results.append(element('div', { class: 'toolbar' }, this.shown, table.chooser, element('span', { class: 'tools' }, downloads, pager(query, page, 'top'))), table.node,
      element('div', { class: 'toolbar' }, element('span', { class: 'tools' }, pager(query, page, 'bottom'))));
    this.results.hidden = page.events.length === 0 && !page.older && !page.newer;
  }

  /** @param {Query} query */
  async showRange(query) {
    const [histogram, search] = [this.addHistogram(query, false), { ...selection(query), ...times(query) }];
    this.showPage(query, await loadPage(this.searches, search), search);
    await histogram.load(this.searches, search, query, isTurned());
    const count = histogram.draw(query);
    this.searches.setStatus(count ? counted(count, 'event') : 'No events match');
    histogram.chart.node.hidden = count === 0;
    if (count === 0) await explainEmpty(query, this.searches, this.form.suggestions);
  }

  /** @param {Query} query @param {string} sort */
  async showLargest(query, sort) {
    const [table, events] = [new EventTable(query, () => {}), /** @type {import('./event.js').LogEvent[]} */ ([])];
    this.tools.append(rangeButtons(query), switchLink(query, 'explore', 'Explore'));
    this.caption.textContent = `${rangeText(query.sinceMs, query.untilMs)} · flow counters are ranked after scaling by their sampling rates`;
    const end = await this.searches.read({ ...selection(query), ...times(query), sort, top: LARGEST_COUNT }, {}, (line) => line.topic && events.push(toEvent(line)));
    this.searches.warn(end.warnings);
    this.searches.setStatus(events.length ? `${counted(events.length, 'event')} with the largest ${sort}` : 'No events match');
    events.forEach(addCalculated);
    table.show(events);
    this.results.append(element('div', { class: 'toolbar' }, table.chooser), table.node);
    this.results.hidden = events.length === 0;
  }

  /**
   * Shows the lines around an event. The time range does not apply, because a quiet sender's lines can be far apart.
   * @param {Query} query @param {string} around
   */
  async showSurroundings(query, around) {
    const { time_ms: ms = query.sinceMs } = parseBoundary(around);
    this.searches.setStatus(`Surrounding lines of the event at ${preciseText(ms)} ${zone()}`);
    this.caption.textContent = 'These pages show the same sender, and continue beyond the time range.';
    this.tools.append(element('a', { class: 'button', href: changed(NO_PAGE) }, 'Show the time range'));
    const page = await loadPage(this.searches, selection(query));
    this.showPage(query, page, { ...selection(query), ...times(query) });
    if (!page.anchor && !isTurned()) this.searches.notify('warning', 'The event itself is not in the log, or does not match the filter');
    this.results.querySelector('tr[aria-current]')?.scrollIntoView({ block: 'center' });
  }
}

/** @param {HTMLElement} root @param {AbortSignal} signal */
export async function mount(root, signal) {
  const view = new LogView(root, signal);
  try {
    const query = await loadQuery(parameters().getAll('kind'), view.searches.signal);
    const [around, sort] = [parameters().get('around'), parameters().get('sort')];
    view.form.show(query, signal);
    if (query.kind === 'syslog') view.form.extras.append(levelChips(query));
    if (query.kind === 'flow') view.form.extras.append(sortChips());
    if (!query.isRangeValid) view.searches.notify('warning', 'The time range in the link is invalid, so the last 15 minutes are shown');
    if (parameters().has('live') && query.range !== 'custom') await view.showLive(query);
    else if (sort) await view.showLargest(query, sort);
    else await (around ? view.showSurroundings(query, around) : view.showRange(query));
  } catch (error) {
    view.searches.fail(error);
  }
}

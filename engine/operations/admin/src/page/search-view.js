// The frame that Explore, Links and Logs share below their form: the notices, the chart with its tools, and the table.

import { keepLoaded, pause } from './connection.js';
import { button, element, withCode } from './dom.js';
import { explainEmpty, nameMisspelledField } from './hints.js';
import { restoreScroll } from './position.js';
import { rangeButtons } from './query-form.js';
import { loadQuery, selection } from './query.js';
import { read, Searches } from './search.js';
import { rangeText, toAddress } from './time.js';

/** @typedef {import('./query.js').Query} Query */

const EMPTY_INTERVAL_MS = 1000;
/** The time for which an event may be stored before a search finds it. */
const VISIBLE_WITHIN_MS = 60_000;

/** One attempt to show the results. */
export class SearchView {
  tools = element('span', { class: 'tools' });
  caption = element('p', { class: 'quiet caption' });
  #isMisspelled = Promise.resolve(false);

  /** @param {HTMLElement} root @param {import('./query-form.js').QueryForm} form @param {AbortSignal} signal */
  constructor(root, form, signal) {
    this.root = root;
    this.form = form;
    this.signal = signal;
    this.searches = new Searches(signal);
    const toolbar = element('div', { class: 'toolbar' }, this.searches.status, this.tools);
    root.replaceChildren(this.searches.notices, element('section', { class: 'card', 'aria-label': 'Chart' }, toolbar, this.caption, this.searches.remarks));
  }

  /** @param {Query} query */
  showQuery(query) {
    this.form.show({ ...query }, this.signal);
    if (query.rangeError) this.searches.notify('warning', `${query.rangeError}, so the default range is shown`);
    this.#isMisspelled = nameMisspelledField({ ...query }, this.searches, this.form.suggestions);
  }

  /** @param {Query} query @param {Node[]} others */
  addTools(query, ...others) {
    this.tools.append(rangeButtons(query), ...others);
  }

  /** @param {import('./chart.js').Chart} chart */
  addChart(chart) {
    this.caption.before(chart.node);
    return chart;
  }

  /** @param {{sinceMs: number, untilMs: number}} range @param {(string | undefined)[]} notes */
  describe({ sinceMs, untilMs }, ...notes) {
    this.caption.textContent = [rangeText(sinceMs, untilMs), ...notes].filter(Boolean).join(' · ');
  }

  /** @param {Query} query @param {string} [once] The condition that the engine has added to the filter. */
  async explainEmpty(query, once) {
    if (!await this.#isMisspelled) await explainEmpty(query, this.searches, once);
  }

  /** @param {() => void} save */
  offerCsv(save) {
    this.tools.append(button('download-csv', 'CSV', save));
  }

  /** @param {string} title @param {Node} table @param {(import('./dom.js').Child | false)[]} notes */
  showTable(title, table, notes) {
    this.searches.signal.throwIfAborted();
    const caption = notes.flatMap((note) => (typeof note === 'string' ? withCode(`${note} `) : note || []));
    this.root.append(element('section', { class: 'card', 'aria-label': title }, table, element('p', { class: 'quiet caption' }, ...caption)));
  }

  /** @param {unknown} error */
  fail(error) {
    this.root.querySelector('.chart:empty')?.remove();
    this.searches.fail(error);
  }
}

/**
 * Waits until a query that had no result has a new event. Returns `false` if its range has passed, or the wait was cut short.
 * @param {Query} query @param {number} intervalMs @param {AbortSignal} signal
 */
async function awaitEvents(query, intervalMs, signal) {
  const offsetMs = query.nowMs - performance.now();
  const untilMs = query.untilMs === query.nowMs ? Infinity : query.untilMs;
  let sinceMs = Math.max(query.nowMs - VISIBLE_WITHIN_MS, query.sinceMs);
  let isFound = false;
  while (!isFound && sinceMs < untilMs && await pause(intervalMs, signal)) {
    const range = { since: toAddress(sinceMs), until: untilMs < Infinity ? toAddress(untilMs) : null };
    sinceMs = Math.max(performance.now() + offsetMs - VISIBLE_WITHIN_MS, sinceMs);
    await read({ ...selection(query), ...range, limit: 1 }, {}, signal, (line) => isFound ||= Boolean(line.topic));
  }
  return isFound;
}

/**
 * Shows the address's query below a form, until the signal is aborted.
 * @param {HTMLElement} root @param {import('./query-form.js').QueryForm} form
 * @param {string[]} kinds The kinds of input to use if the address has no topic. @param {AbortSignal} signal
 * @param {(view: SearchView, query: Query) => Promise<boolean>} show Returns whether there is a result.
 */
export function showSearch(root, form, kinds, signal, show) {
  const results = element('div');
  let attempt = new AbortController();
  // New events may again give no result, such as flows without an interface in Links, so each wait is longer.
  let emptyIntervalMs = EMPTY_INTERVAL_MS / 2;
  /** @type {SearchView} */
  let view;
  root.append(form.node, results);
  keepLoaded(signal, async () => {
    attempt.abort();
    attempt = new AbortController();
    if (view) restoreScroll(root, scrollY);
    view = new SearchView(results, form, AbortSignal.any([signal, attempt.signal]));
    const query = await loadQuery(kinds, view.searches.signal);
    if (await show(view, query) || query.untilMs < query.nowMs) return Infinity;
    emptyIntervalMs *= 2;
    return await awaitEvents(query, emptyIntervalMs, view.searches.signal) ? 0 : Infinity;
  }, (error) => view.fail(error));
}

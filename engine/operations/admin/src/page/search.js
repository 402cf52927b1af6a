// Runs searches, and shows their progress, their warnings and their errors.

import { changed, go } from './address.js';
import { ApiError, getLines, isTemporary, messageOf, unreachable } from './api.js';
import { isOutage } from './connection.js';
import { button, element, notice, withCode } from './dom.js';
import { parseJson } from './event.js';
import { listsOf } from './lists.js';

/** @typedef {{incomplete: {reason: string, message: string}[], warnings: string[], matched: number}} End */
/** @typedef {{first_ms: number, delay_ms: number, series: {key: unknown[], amounts: number[]}[], totals: number[], has_other: boolean, counted: string}} Amounts */
/**
 * A line of a result. It has one of these properties, or those of an event.
 * @typedef {Partial<import('./event.js').EventLine> & {
 *   start?: {since_ns: number}, progress?: {done: number, total: number, matched: number}, row?: Record<string, unknown>,
 *   chart?: Amounts, page?: {offsets: Record<string, number>, streams: string[]}, end?: End,
 *   links?: {all: import('./link-data.js').Statistics[], delay_ms: number, counted: string},
 *   error?: {code: string, message: string}, restricted?: string, dropped?: number, late_ms?: number, warnings?: string[],
 * }} Line
 */
/** @typedef {(line: Line, text: string) => void} Receiver */

/** @type {[RegExp, string][]} The warnings of a search that a setting resolves, and their titles. */
const ADVICE = [
  [/than `spread`/, 'some flows exceed the spread'],
  [/cut through the windows/, 'traffic is not spread'],
  [/are `partial`/, 'some rows are partial'],
  [/in its row `other`/, 'the summary omits small groups'],
];

/**
 * Passes each line of a search to `receive`. Fails unless the engine reports the end of the result.
 * @param {object} search The search, as in the wire protocol.
 * @param {Record<string, string>} form `chart`, `links`, `page` or `live`, if needed.
 * @param {AbortSignal} signal @param {Receiver} receive
 */
export async function read(search, form, signal, receive) {
  for await (const texts of getLines(`events/data?${new URLSearchParams({ search: JSON.stringify(search), ...form })}`, signal, listsOf(search))) {
    for (const text of texts) {
      signal.throwIfAborted();
      // Only keys need all their digits.
      const line = /** @type {Line} */ (/^\{"(chart|row)"/.test(text) ? parseJson(text) : JSON.parse(text));
      if (line.error) throw new ApiError(line.error.message, line.error.code);
      if (line.end) return line.end;
      receive(line, text);
    }
  }
  throw unreachable('the connection was lost');
}

/** The searches of one view, which the user can cancel together. */
export class Searches {
  #stop = new AbortController();
  #shown = new Set();
  #runningCount = 0;
  #progress = element('progress', { max: 1 });
  #progressText = element('span');
  #running = element('span', { class: 'running', hidden: true }, this.#progress, this.#progressText, button('cancel', 'Cancel', () => this.cancel()));
  #status = element('span', { id: 'status', role: 'status' });
  /** The result in a few words, and the progress. */
  status = element('p', { class: 'status' }, this.#status, this.#running);
  notices = element('div', { id: 'notices', role: 'alert' });
  /** Facts about the result that are no cause for concern. */
  remarks = element('p', { class: 'quiet caption remarks' });
  #adviceTitle = element('summary');
  #advice = element('details', { class: 'advice' }, this.#adviceTitle);

  /** @param {AbortSignal} signal */
  constructor(signal) {
    this.signal = AbortSignal.any([signal, this.#stop.signal]);
  }

  /** @param {string} text */
  setStatus(text) {
    if (!this.signal.aborted) this.#status.textContent = text;
  }

  /** @param {string} text */
  #isNew(text) {
    return !this.signal.aborted && !this.#shown.has(text) && Boolean(this.#shown.add(text));
  }

  /** @param {'warning' | 'problem'} severity @param {string} text */
  notify(severity, text) {
    if (this.#isNew(text)) this.notices.insertBefore(notice(severity, text), this.notices.querySelector('.advice'));
  }

  /** @param {string} text */
  remark(text) {
    if (this.#isNew(text)) this.remarks.append(`${text}. `);
  }

  /**
   * Adds to the collapsed line of advice.
   * @param {string} title @param {string} text
   */
  advise(title, text) {
    if (!this.#isNew(title)) return;
    this.#adviceTitle.append(this.#adviceTitle.textContent ? ' · ' : 'Advice on settings: ', title);
    this.#advice.append(element('p', {}, ...withCode(text)));
    this.notices.append(this.#advice);
  }

  cancel() {
    this.setStatus('Canceled');
    this.notices.append(notice('warning', 'You canceled the search, so this view is incomplete. ', button('again', 'Search again', () => go(changed({})))));
    this.#stop.abort();
  }

  /** @param {unknown} error */
  fail(error) {
    if (!isOutage(error)) this.notify('problem', messageOf(error));
    this.setStatus(isTemporary(error) ? 'Reconnecting' : 'The search failed');
    this.#stop.abort();
  }

  /** @param {End} end */
  reportOmissions({ incomplete }) {
    for (const { reason, message } of incomplete) if (reason !== 'limit') this.notify('warning', `Incomplete: ${message}`);
  }

  /** @param {string[]} warnings */
  warn(warnings) {
    for (const text of warnings) {
      const sentence = text[0].toUpperCase() + text.slice(1);
      const title = ADVICE.find(([pattern]) => pattern.test(text))?.[1];
      if (title) this.advise(title, sentence);
      else this.notify('warning', sentence);
    }
  }

  /**
   * Like `read`, but shows the progress and any reason why the result is incomplete, other than the search's `limit`.
   * @param {object} search @param {Record<string, string>} form @param {Receiver} receive @param {AbortSignal} stop
   */
  async read(search, form, receive, stop = this.signal) {
    const weight = form.live ? 0 : 1;
    this.#count(weight);
    try {
      const end = await read(search, form, AbortSignal.any([this.signal, stop]), (line, text) => {
        if (line.restricted) this.notify('warning', `Some topics are hidden: ${line.restricted}`);
        if (line.dropped) this.notify('warning', 'The live view is missing events, because it could not keep up');
        if (line.warnings) this.warn(line.warnings);
        if (line.progress && !form.live) this.#showProgress(line.progress);
        receive(line, text);
      });
      this.reportOmissions(end);
      return end;
    } finally {
      this.#count(-weight);
    }
  }

  /**
   * Returns the rows of an aggregate, and its outcome.
   * @param {object} search @param {Record<string, string>} form
   */
  async rows(search, form = {}) {
    /** @type {Record<string, unknown>[]} */
    const rows = [];
    return { rows, end: await this.read(search, form, ({ row }) => row && rows.push(row)) };
  }

  /**
   * Like `read`, for a search that the user did not ask for. It shows only its progress.
   * @param {object} search @param {Receiver} receive
   */
  async probe(search, receive) {
    this.#count(1);
    await read(search, {}, this.signal, (line, text) => (line.progress ? this.#showProgress(line.progress) : receive(line, text))).finally(() => this.#count(-1));
  }

  /** @param {number} change */
  #count(change) {
    this.#runningCount += change;
    this.#running.hidden = this.#runningCount === 0;
    if (change <= 0) return;
    this.#progress.removeAttribute('value');
    this.#progressText.textContent = 'Searching';
  }

  /** @param {{done: number, total: number}} progress */
  #showProgress({ done, total }) {
    if (total) this.#progress.value = done / total;
    this.#progressText.textContent = total ? `Searching: ${Math.floor((100 * done) / total)} %` : 'Waiting for other searches';
  }
}

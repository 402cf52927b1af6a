// Follows new events in the Logs view.

import { changed, go } from './address.js';
import { ApiError, messageOf, sleep } from './api.js';
import { button } from './dom.js';
import { toEvent } from './event.js';
import { counted } from './format.js';
import { loadPage, PAGE_EVENTS } from './paging.js';
import { getSources, selection, times } from './query.js';

/** @typedef {import('./event.js').LogEvent} LogEvent */

const RETRY_MS = 2000;

export class Live {
  /** @type {LogEvent[]} Newest first. */
  #events = [];
  #range = { sinceMs: 0, untilMs: 0 };
  #unseenCount = 0;
  #isPaused = false;
  #isSampled = false;
  #hasHistory = false;
  /** @type {LogEvent[] | undefined} */
  #shown;
  #parts;
  pauseButton = button('pause', 'Pause', () => this.setPaused(!this.#isPaused));

  /**
   * @param {{searches: import('./search.js').Searches, histogram: import('./histogram.js').Histogram,
   *   show: (events: LogEvent[], isSampled: boolean) => void}} parts
   */
  constructor(parts) {
    this.#parts = parts;
  }

  /** @param {boolean} isPaused */
  setPaused(isPaused) {
    this.#isPaused = isPaused;
    this.pauseButton.textContent = isPaused ? 'Resume' : 'Pause';
    this.#draw();
  }

  /**
   * Follows the query until the view is left. After a lost connection, it starts the view again.
   * @param {import('./query.js').Query} query @param {AbortSignal} signal
   */
  async follow(query, signal) {
    const [{ searches }, error] = [this.#parts, await this.#read(query).catch((cause) => cause)];
    const isFinal = searches.signal.aborted || (error instanceof ApiError && ['refused', 'bad_request', 'subscription_failed'].includes(error.code));
    searches.fail(error, isFinal ? undefined : 'Reconnecting');
    if (isFinal) return;
    // The events stay on the screen until the engine responds again.
    do await sleep(RETRY_MS); while (!signal.aborted && (this.#isPaused || !await getSources(signal).catch(() => false)));
    if (!signal.aborted) go(changed({}));
  }

  /** @param {import('./query.js').Query} query */
  async #read(query) {
    const [{ searches, histogram }, search, spanMs] = [this.#parts, selection(query), query.untilMs - query.sinceMs];
    let [startMs, clockOffsetMs, matched, batch] = [0, 0, 0, /** @type {LogEvent[]} */ ([])];
    await searches.read(search, { live: 'true' }, (line) => {
      if (line.start) {
        startMs = Math.floor(line.start.since_ns / 1e6);
        clockOffsetMs = startMs - Date.now();
        this.#range = { sinceMs: Math.max(startMs - spanMs, 0), untilMs: startMs };
        // The history is loaded once the subscription exists, so that no event falls between the two.
        this.#loadHistory(search, this.#range);
      } else if (line.topic) {
        batch.push(toEvent(line));
      } else if (line.progress) {
        // The history has the events from before the subscription.
        const fresh = batch.filter((event) => event.ms >= startMs || event.offset === null);
        const [count, nowMs] = [line.progress.matched - matched - (batch.length - fresh.length), Date.now() + clockOffsetMs];
        histogram.add(nowMs, count);
        this.#range = { sinceMs: Math.max(nowMs - spanMs, 0), untilMs: nowMs + 1 };
        if (fresh.length) this.#events = [...fresh.reverse(), ...this.#events].slice(0, PAGE_EVENTS);
        this.#isSampled ||= count > fresh.length;
        this.#unseenCount += count;
        [matched, batch] = [line.progress.matched, []];
        this.#draw();
      }
    });
  }

  /** @param {object} search @param {import('./histogram.js').TimeRange} range */
  async #loadHistory(search, range) {
    const { searches, histogram } = this.#parts;
    try {
      const { events } = await loadPage(searches, { ...search, ...times(range) });
      this.#events = [...this.#events, ...events].slice(0, PAGE_EVENTS);
      await histogram.load(searches, search, range);
    } catch (error) {
      searches.notify('warning', `Only new events are shown: ${messageOf(error)}`);
    }
    this.#hasHistory = true;
    this.#draw();
  }

  #draw() {
    const { searches, histogram, show } = this.#parts;
    if (searches.signal.aborted) return;
    if (this.#isPaused) return searches.setStatus(`Paused · ${counted(this.#unseenCount, 'new event')}`);
    this.#unseenCount = 0;
    if (this.#shown !== this.#events) show(this.#shown = this.#events, this.#isSampled);
    if (this.#hasHistory) searches.setStatus(`${counted(histogram.draw(this.#range), 'event')} · live`);
  }
}

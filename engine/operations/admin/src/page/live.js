// Follows new events in the Logs view. The engine divides the events at one time: it sends those that arrive from then on,
// and a search finds the history before it.

import { isTemporary, messageOf, sleep, unreachable } from './api.js';
import { isRunning } from './connection.js';
import { button } from './dom.js';
import { toEvent } from './event.js';
import { counted } from './format.js';
import { loadPage, PAGE_EVENTS } from './paging.js';
import { selection, times } from './query.js';

/** @typedef {import('./event.js').LogEvent} LogEvent */

/** The engine reports its progress four times a second, also if there are no events. */
const SILENCE_MAX_MS = 5000;
const RESUME_CHECK_MS = 100;

export class Live {
  /** @type {LogEvent[]} The events since the start, newest first. */
  #events = [];
  /** @type {LogEvent[]} */
  #history = [];
  /** Whether the engine has left out events before the oldest of `#events`, so that the history does not adjoin them. */
  #hasSkipped = false;
  #historyRange = { sinceMs: 0, untilMs: 0 };
  /** The time from which the history has yet to be loaded. */
  #missingMs = Infinity;
  #isLoading = false;
  #range = { sinceMs: 0, untilMs: 0 };
  #unseenCount = 0;
  #isPaused = false;
  #hasChanged = false;
  #stop = new AbortController();
  #parts;
  pauseButton = button('pause', 'Pause', () => this.setPaused(!this.#isPaused));

  /** @param {{searches: import('./search.js').Searches, histogram: import('./histogram.js').Histogram, show: (events: LogEvent[]) => void}} parts */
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
   * Follows the query until that fails. A paused view fails only when it resumes, so that its events stay on the screen.
   * @param {import('./query.js').Query} query
   */
  async follow(query) {
    const { searches } = this.#parts;
    try {
      await this.#read(query);
    } finally {
      this.#stop.abort();
      if (this.#isPaused) searches.setStatus('Paused · disconnected');
      while (this.#isPaused && !searches.signal.aborted) await sleep(RESUME_CHECK_MS);
    }
  }

  /** @param {import('./query.js').Query} query */
  async #read(query) {
    const { searches, histogram } = this.#parts;
    const search = selection(query);
    const rangeUntil = (/** @type {number} */ untilMs) => ({ sinceMs: Math.max(untilMs - (query.untilMs - query.sinceMs), 0), untilMs });
    /** @type {LogEvent[]} */
    let batch = [];
    let clockOffsetMs = 0;
    let matched = 0;
    let watchdog = 0;
    await searches.read(search, { live: 'true' }, (line) => {
      if (line.topic) return batch.push(toEvent(line));
      if (line.start) {
        this.#range = this.#historyRange = rangeUntil(Math.round(line.start.since_ns / 1e6));
        this.#missingMs = this.#range.sinceMs;
        clockOffsetMs = this.#range.untilMs - Date.now();
      } else if (line.progress) {
        const nowMs = Date.now() + clockOffsetMs;
        histogram.add(nowMs, line.progress.matched - matched);
        this.#range = rangeUntil(nowMs + 1);
        this.#add(batch, line.progress.matched - matched);
        matched = line.progress.matched;
        batch = [];
      }
      this.#missingMs = Math.min(this.#missingMs, line.late_ms ?? Infinity);
      if (!this.#isLoading && this.#missingMs < Infinity) this.#loadHistory(search);
      clearTimeout(watchdog);
      watchdog = setTimeout(() => this.#stop.abort(unreachable('it does not respond')), SILENCE_MAX_MS);
    }, this.#stop.signal);
  }

  /** @param {LogEvent[]} batch The newest of `count` events, oldest first. @param {number} count */
  #add(batch, count) {
    const hasSkipped = count > batch.length;
    this.#events = [...batch.reverse(), ...(hasSkipped ? [] : this.#events)].slice(0, PAGE_EVENTS);
    this.#hasSkipped ||= hasSkipped;
    this.#hasChanged ||= count > 0;
    this.#unseenCount += count;
    this.#draw();
  }

  /** @param {object} search */
  async #loadHistory(search) {
    const { searches, histogram } = this.#parts;
    const { sinceMs, untilMs } = this.#historyRange;
    const missing = { sinceMs: Math.max(histogram.startOf(this.#missingMs), sinceMs), untilMs };
    this.#missingMs = Infinity;
    this.#isLoading = true;
    try {
      this.#history = (await loadPage(searches, { ...search, ...times(this.#historyRange) })).events;
      this.#hasChanged = true;
      await histogram.load(searches, search, missing);
    } catch (error) {
      if (isTemporary(error)) this.#stop.abort(error);
      else searches.notify('warning', `Only new events are shown: ${messageOf(error)}`);
    }
    this.#isLoading = false;
    this.#draw();
  }

  #draw() {
    const { searches, histogram, show } = this.#parts;
    if (searches.signal.aborted || this.#stop.signal.aborted) return;
    if (this.#isPaused) return searches.setStatus(`Paused · ${counted(this.#unseenCount, 'new event')}`);
    if (this.#hasChanged) show([...this.#events, ...(this.#hasSkipped ? [] : this.#history)].slice(0, PAGE_EVENTS));
    this.#hasChanged = false;
    this.#unseenCount = 0;
    if (this.#isLoading || this.#missingMs < Infinity) return;
    searches.setStatus(`${counted(histogram.draw(this.#range), 'event')} · ${isRunning() ? 'live' : 'waiting for the engine'}`);
  }
}

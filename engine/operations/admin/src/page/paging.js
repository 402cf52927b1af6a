// Loads a page of events. A boundary between pages is an offset in each stream of the log, so paging neither skips nor
// repeats events, whatever their times.

import { parameters } from './address.js';
import { toEvent } from './event.js';
import { times } from './query.js';

/** @typedef {import('./event.js').LogEvent} LogEvent */
/** @typedef {{offsets?: Record<string, number>, time_ms?: number}} Boundary */
/**
 * @typedef {object} Page
 * @property {LogEvent[]} events Newest first.
 * @property {LogEvent} [anchor] The event whose surrounding lines the page shows.
 * @property {string} [older] The value of `before` for the next older page, if there is one.
 * @property {string} [newer] The value of `after` for the next newer page, if there may be one.
 */

export const PAGE_EVENTS = 200;
const SURROUNDING_EVENTS = 50;
/** The engine's limit for one page. */
const EVENTS_MAX = 10_000;

/** @param {Record<string, number>} offsets */
const boundaryText = (offsets) => Object.entries(offsets).map(([stream, offset]) => `${stream}:${offset}`).join();

/**
 * Returns the value of `around` for a stored event.
 * @param {LogEvent} event
 */
export const placeOf = ({ stream, offset, ms }) => `${stream ?? ''}:${offset}@${ms}`;

/** @param {string} text @returns {Boundary} */
export function parseBoundary(text) {
  const ms = /@(\d{1,13})$/.exec(text)?.[1];
  const places = text.replace(/@\d{1,13}$/, '').split(',').map((each) => /^(.*):(\d{1,15})$/.exec(each));
  if (places.includes(null)) throw new Error('The position in the link is invalid');
  return { offsets: Object.fromEntries(places.map((place) => [place?.[1], Number(place?.[2])])), time_ms: ms ? Number(ms) : undefined };
}

/**
 * Reads up to `count` events on one side of a boundary. Returns them oldest first, with the boundaries at both ends.
 * @param {import('./search.js').Searches} searches @param {object} search @param {Boundary} boundary
 * @param {'last' | 'limit'} side `last` for the older events. @param {number} count
 */
async function readSide(searches, search, boundary, side, count) {
  /** @type {LogEvent[]} */
  const found = [];
  let page = { offsets: /** @type {Record<string, number>} */ ({}), streams: /** @type {string[]} */ ([]) };
  // One more event shows whether there is another page.
  const end = await searches.read({ ...search, [side]: side === 'last' ? count + 1 : count }, { page: JSON.stringify(boundary) }, (line, text) => {
    if (line.topic) found.push({ ...toEvent(line), line: text });
    page = line.page ?? page;
  });
  found.forEach((event, at) => event.stream = page.streams[at]);
  const events = found.slice(-count);
  const far = { ...page.offsets };
  for (const { stream = '', offset } of side === 'last' ? events.toReversed() : events) far[stream] = Number(offset) + Number(side === 'limit');
  const hasMore = found.length > count || end.incomplete.some(({ reason }) => ['limit', 'memory', 'max_results'].includes(reason));
  return { events, near: page.offsets, far: hasMore ? boundaryText(far) : undefined };
}

/**
 * Adds the stream to the place of an event from the live view.
 * @param {import('./search.js').Searches} searches @param {object} search @param {string} place
 */
async function withStream(searches, search, place) {
  const { time_ms: ms = 0 } = parseBoundary(place);
  const { events } = await readSide(searches, { ...search, ...times({ sinceMs: Math.max(ms - 1, 0), untilMs: ms + 1 }) }, {}, 'last', EVENTS_MAX - 1);
  return events.map(placeOf).find((each) => each.endsWith(place)) ?? place;
}

/**
 * Loads the page that the address names, or else the newest one.
 * @param {import('./search.js').Searches} searches @param {object} search @returns {Promise<Page>}
 */
export async function loadPage(searches, search) {
  const [before, after, around] = ['before', 'after', 'around'].map((name) => parameters().get(name));
  if (after) {
    const { events, near, far } = await readSide(searches, search, parseBoundary(after), 'limit', PAGE_EVENTS);
    return { events: events.reverse(), older: boundaryText(near), newer: far };
  }
  if (before || !around) {
    const { events, near, far } = await readSide(searches, search, before ? parseBoundary(before) : {}, 'last', PAGE_EVENTS);
    return { events: events.reverse(), older: far, newer: before ? boundaryText(near) : undefined };
  }
  const place = around.startsWith(':') ? await withStream(searches, search, around) : around;
  const older = await readSide(searches, search, parseBoundary(place), 'last', SURROUNDING_EVENTS);
  const newer = await readSide(searches, search, { offsets: older.near }, 'limit', SURROUNDING_EVENTS + 1);
  const anchor = newer.events.find((event) => placeOf(event) === place);
  return { events: [...older.events, ...newer.events].reverse(), anchor, older: older.far, newer: newer.far };
}

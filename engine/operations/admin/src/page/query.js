// Reads the selection of events that Explore and Logs share from the address: topics, filter, text and time range.

import { currentPath, parameters, remember } from './address.js';
import { getJson } from './api.js';
import { covers, narrowed } from './filter.js';
import { filterText, searchParameters, termsOf, word } from './search-tree.js';
import { DAY_MS, fromAddress, toAddress } from './time.js';

/**
 * The place where an input stores its events.
 * @typedef {object} Source
 * @property {string} input
 * @property {'flow' | 'syslog' | 'other'} kind
 * @property {string | null} topic
 * @property {string | null} external The filter for the interfaces at the edge of the network.
 * @property {{index: number, topic: string, where: string | null, counted: string, by: string[], sum: string[], every_ms: number, spread_ms: number}[]} summaries
 */
/**
 * @typedef {object} Query
 * @property {string} topic
 * @property {string} where
 * @property {string} words separated by spaces
 * @property {string} text
 * @property {boolean} ignoresCase
 * @property {boolean} bothDirections Whether the reverse direction of a flow is a record of its own.
 * @property {string} range A duration before now, or `custom`.
 * @property {string} [rangeError] The reason why the address's range is not used.
 * @property {number} sinceMs
 * @property {number} untilMs
 * @property {number} nowMs The time on the engine's clock.
 * @property {Source[]} sources
 * @property {Source['kind']} kind The kind of input that the topics belong to.
 */

/** @type {Record<string, number>} */
const UNIT_MS = { s: 1000, m: 60_000, h: 3_600_000, d: DAY_MS };
/** The parameters that locate a page of events. They lose their meaning when the selection changes. */
export const NO_PAGE = { before: null, after: null, around: null };

/** @param {string} text */
export const durationMs = (text) => parseInt(text, 10) * UNIT_MS[text.slice(-1)];

/** @param {AbortSignal} signal @returns {Promise<{now_ms: number, sources: Source[] | null}>} */
export const getSources = (signal) => getJson('events/sources', signal);

/**
 * Returns the sources that store records. Inputs with the same topics count as one.
 * @param {Source[]} sources
 */
export function storedSources(sources) {
  return [...new Set(sources.flatMap(({ topic }) => topic ?? []))].map((topic) => {
    const same = sources.filter((source) => source.topic === topic);
    return { ...same[0], topic, input: same.map(({ input }) => input).join(', ') };
  });
}

/**
 * Returns the parameters for a fixed time range.
 * @param {number} sinceMs @param {number} untilMs
 */
export const between = (sinceMs, untilMs) => ({ ...NO_PAGE, live: null, range: 'custom', since: toAddress(Math.max(sinceMs, 0)), until: toAddress(untilMs) });

/** @param {URLSearchParams} values @param {number} nowMs */
function readRange(values, nowMs) {
  const usual = currentPath() === 'links' ? '7d' : '15m';
  const range = values.get('range') ?? (values.has('since') ? 'custom' : usual);
  const until = range === 'custom' ? values.get('until') : null;
  const untilMs = until === null ? nowMs : fromAddress(until);
  const sinceMs = /^[1-9]\d{0,3}[smhd]$/.test(range) ? Math.max(nowMs - durationMs(range), 0) : range === 'custom' ? fromAddress(values.get('since') ?? '') : NaN;
  if (sinceMs < untilMs) return { range, sinceMs, untilMs };
  const rangeError = sinceMs >= untilMs ? 'From must be earlier than Until' : 'The time range in the link is invalid';
  return { range: usual, rangeError, sinceMs: nowMs - durationMs(usual), untilMs: nowMs };
}

/** @param {Source[]} sources @param {string} topic @returns {Source['kind']} */
export function kindOf(sources, topic) {
  const kinds = new Set(sources.filter((each) => each.topic !== null && (covers(each.topic, topic) || covers(topic, each.topic))).map(({ kind }) => kind));
  return kinds.size === 1 && topic !== '#' ? [...kinds][0] : 'other';
}

/** @type {Source[]} The sources of the previous view, with which the next one draws its form at once. */
let knownSources = [];

/** @param {Source[]} sources @param {number} nowMs @returns {Query} */
export function readQuery(sources = knownSources, nowMs = Date.now()) {
  const values = parameters();
  const topic = values.get('topic')?.trim() || '#';
  return {
    topic,
    where: values.get('where')?.trim() ?? '',
    words: values.get('words') ?? '',
    text: values.get('text') ?? '',
    ignoresCase: values.get('case') === 'ignore',
    bothDirections: values.get('both') === '1',
    ...readRange(values, nowMs),
    nowMs,
    sources,
    kind: kindOf(sources, topic),
  };
}

/**
 * Reads the query with the engine's clock and sources. If the address has no topic, uses the first input of `kinds`.
 * @param {string[]} kinds @param {AbortSignal} signal
 */
export async function loadQuery(kinds, signal) {
  const { now_ms: nowMs, sources } = await getSources(signal);
  const preferred = kinds.map((kind) => sources?.find((source) => source.kind === kind && source.topic !== null)).find(Boolean);
  signal.throwIfAborted();
  remember({ kind: null, topic: parameters().get('topic') ?? preferred?.topic });
  knownSources = sources ?? [];
  return readQuery(knownSources, nowMs);
}

/**
 * Returns the parameters with which another view shows the same events.
 * @param {Query} query
 */
export function shared(query) {
  const { topic, range, sinceMs, untilMs } = query;
  return { topic, ...searchParameters(query), both: parameters().get('both'), ...(range === 'custom' ? between(sinceMs, untilMs) : { range }) };
}

/**
 * Returns the keys of a search that select events by their content.
 * @param {Query} query
 */
export function selection({ topic, where, words, text, ignoresCase, bothDirections }) {
  const { word: whole = [], part = [] } = Object.groupBy(termsOf(words).map(word), ({ type }) => type);
  return {
    filter: topic,
    where: part.map(filterText).reduce(narrowed, where) || null,
    words: whole.map(({ value }) => value),
    text: text || null,
    ignore_case: ignoresCase && text !== '',
    both_directions: bothDirections,
  };
}

/**
 * Returns the keys of a search that select events by their time.
 * @param {{sinceMs: number, untilMs: number}} range
 */
export const times = ({ sinceMs, untilMs }) => ({ since: toAddress(sinceMs), until: toAddress(untilMs) });

// Suggests topics, field names and frequent values. They come from ordinary searches, so permissions apply.

import { sleep } from './api.js';
import { CALCULATED, fieldNames, toEvent } from './event.js';
import { fieldName, literal } from './filter.js';
import { counted } from './format.js';
import { times } from './query.js';
import { read } from './search.js';

/** @typedef {{start: number, choices: {text: string, detail?: string}[]}} Suggestion Each choice replaces the text from `start`. */

const SAMPLE_EVENTS = 300;
const FIELDS_MAX = 300;
const VALUES_MAX = 1000;
/** While the values of the whole range take longer than the first time, those of the second before the newest event serve. */
const VALUES_WAIT_MS = 1000;
const RECENT_MS = 300_000;
/** A field, an operator, and the start of a value. */
const COMPARISON = /(?:`([^`]*)`|([\w.*]+))\s*(?:[=!<>]=|[=<>]|\s(?:not\s+)?in\s*\{(?:[^{}]*,)?)\s*("(?:[^"\\]|\\.)*|[^\s"(){},=]*)$/i;
/** The start of a field name, where a condition can begin. */
const FIELD = /(?:^-?|\s-|[(!&|]|\b(?:and|or|not)\s)\s*([\w.*]*)$/i;

/**
 * Returns a field of a flow, followed by those that a search derives from it.
 * @param {string} name
 */
const withDerived = (name) => [name, ...(/^src_(addr|port|as)$/.test(name) ? [name.replace('src', '*')] : name === 'exporter' ? [...CALCULATED, 'service_port'] : [])];

/**
 * Keeps the choices that contain the typed text, with those that start with it first.
 * @param {string} before The text before the caret. @param {string} typed Its last word. @param {Suggestion['choices']} choices
 */
function matching(before, typed, choices) {
  const wanted = typed.replace(/^"/, '').toLowerCase();
  /** @param {{text: string}} choice */
  const index = ({ text }) => text.replace(/^["`]/, '').toLowerCase().indexOf(wanted);
  const found = choices.filter((choice) => index(choice) >= 0 && choice.text !== typed);
  return { start: before.length - typed.length, choices: found.sort((one, other) => Math.sign(index(one)) - Math.sign(index(other))) };
}

export class Suggestions {
  /** @type {Map<string, Promise<import('./search.js').Line[]>>} */
  #results = new Map();
  #query;
  #signal;

  /** @param {import('./query.js').Query} query @param {AbortSignal} signal */
  constructor(query, signal) {
    this.#query = query;
    this.#signal = signal;
  }

  /**
   * Runs a search once. If it fails, there is nothing to suggest.
   * @param {object} search
   */
  #lines(search) {
    /** @type {import('./search.js').Line[]} */
    const lines = [];
    const key = JSON.stringify(search);
    const result = this.#results.get(key) ?? read(search, {}, this.#signal, (line) => lines.push(line)).then(() => lines, () => []);
    this.#results.set(key, result);
    return result;
  }

  /**
   * Returns the newest events of some topics in the time range.
   * @param {string} topic
   */
  async sample(topic) {
    return (await this.#lines({ filter: topic, ...times(this.#query), last: SAMPLE_EVENTS })).filter((line) => line.topic).map(toEvent);
  }

  /** @param {string} topic */
  async fields(topic) {
    return fieldNames(await this.sample(topic), FIELDS_MAX).filter((name) => !name.includes('`'));
  }

  /** @param {string} topic @param {string} field */
  async #values(topic, field) {
    const untilMs = ((await this.sample(topic)).at(-1)?.ms ?? NaN) + 1;
    if (!untilMs) return [];
    const since = (/** @type {number} */ ms) => this.#lines({ filter: topic, ...times({ sinceMs: Math.max(ms, this.#query.sinceMs), untilMs }), by: [field], top: VALUES_MAX });
    const lines = await Promise.race([since(0), sleep(VALUES_WAIT_MS)]) ?? await Promise.race([since(0), since(untilMs - RECENT_MS)]);
    // A key is renamed if a row has a field of the same name.
    const column = ['start', 'end', 'count', 'other', 'partial', 'error_bound'].includes(field) ? `by_${field}` : field;
    return lines.flatMap(({ row }) => (row && Object.hasOwn(row, column) ? [{ value: row[column], detail: counted(Number(row.count), 'event') }] : []));
  }

  /** @param {string} before @returns {Promise<Suggestion>} */
  async forTopic(before) {
    const inputs = this.#query.sources.flatMap(({ input, topic }) => (topic === null ? [] : [{ text: topic, detail: `input ${input}` }]));
    const seen = (await this.#values('#', 'topic')).map(({ value, detail }) => ({ text: String(value), detail }));
    return matching(before, before, [...inputs, ...seen.filter(({ text }) => !inputs.some((input) => input.text === text))]);
  }

  /** @param {string} topic @param {string} before @returns {Promise<Suggestion>} */
  async forFilter(topic, before) {
    const [comparison, field] = [COMPARISON.exec(before), FIELD.exec(before)];
    if (comparison) {
      const name = comparison[1] ?? comparison[2];
      return matching(before, comparison[3], (await this.#values(topic, name)).map(({ value, detail }) => ({ text: literal(name, value), detail })));
    }
    const isInText = /["']/.test(before.replace(/"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'/g, ''));
    return matching(before, field?.[1] ?? '', field && !isInText ? (await this.fields(topic)).flatMap(withDerived).map((name) => ({ text: fieldName(name) })) : []);
  }

  /** @param {string} topic @param {string} before @returns {Promise<Suggestion>} */
  async forGroups(topic, before) {
    const names = (await this.fields(topic)).flatMap(withDerived).flatMap((name) => (name.endsWith('_addr') ? [name, `${name}/24/48`] : [name]));
    return matching(before, before.split(',').at(-1)?.trimStart() ?? '', [...new Set([...names, 'topic'])].map((text) => ({ text })));
  }
}

// Runs the searches with which a view checks its figures.

import { messageOf } from './api.js';
import { toEvent } from './event.js';
import { sum } from './rates.js';
import { toNumber } from './series.js';

/** @typedef {Record<string, unknown>} Row */

/** @param {Row[]} rows @param {string} name */
export const total = (rows, name) => sum(rows.map((row) => toNumber(row[name])));

/** @param {unknown} time */
export const msOf = (time) => Date.parse(String(time));

export class Probes {
  /** @type {Map<string, Promise<import('./search.js').Line[]>>} Both directions of the links need many of the same. */
  #results = new Map();

  /** @param {import('./search.js').Searches} searches */
  constructor(searches) {
    this.searches = searches;
  }

  /** @param {object} search */
  #lines(search) {
    /** @type {import('./search.js').Line[]} */
    const lines = [];
    const key = JSON.stringify(search);
    const result = this.#results.get(key) ?? this.searches.probe(search, (line) => lines.push(line))
      .catch((error) => this.searches.notify('warning', `The figures could not be checked: ${messageOf(error)}`)).then(() => lines);
    this.#results.set(key, result);
    return result;
  }

  /**
   * Returns the rows of an aggregate, without `other`.
   * @param {object} search @returns {Promise<Row[]>}
   */
  async rows(search) {
    // A doubt belongs to a record, and not to each of its directions.
    return (await this.#lines({ both_directions: false, ...search })).flatMap(({ row }) => (row && !row.other ? [{ ...row, count: row.sum_count ?? row.count }] : []));
  }

  /** @param {object} search */
  async event(search) {
    return (await this.#lines(search)).filter((line) => line.topic).map(toEvent).at(0);
  }
}

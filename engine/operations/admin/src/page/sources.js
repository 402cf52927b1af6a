// Finds the inputs and summaries behind a query.

import { covers, narrowed } from './filter.js';

/** @typedef {import('./query.js').Query} Query */

/**
 * Returns the summary whose rows a query selects.
 * @param {Pick<Query, 'sources' | 'topic' | 'kind'>} query
 */
export const summaryOf = ({ sources, topic, kind }) => sources.flatMap(({ summaries }) => summaries).find((each) => kind === 'other' && topic !== '#' && covers(each.topic, topic));

/**
 * Returns the flow inputs whose records or summary rows a topic filter selects.
 * @param {Pick<Query, 'sources' | 'topic'>} query
 */
export const flowInputs = ({ sources, topic }) => sources.filter((source) => (
  source.kind === 'flow' && [source, ...source.summaries].some((each) => each.topic !== null && (covers(each.topic, topic) || covers(topic, each.topic)))));

/**
 * Returns a query for the flows that a figure has added up.
 * @param {Query} query @param {string} counted The condition with which the engine has left out the copies.
 */
export const asCounted = (query, counted) => restricted(query, counted.includes(' or ') ? `(${counted})` : counted);

/**
 * Returns the query with a further condition, if there is one.
 * @param {Query} query @param {string} test @returns {Query}
 */
export const restricted = (query, test) => (test ? { ...query, where: narrowed(query.where, test) } : query);

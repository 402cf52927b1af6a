// Chooses the flows that a figure adds up, so that each packet counts once.

import { covers, fieldsOf, narrowed } from './filter.js';

/** @typedef {import('./query.js').Query} Query */

/** The filters on the decoder's marks: for the whole network, for a router or its inbound links, and for outbound ones. */
export const ONCE = { network: 'not uncounted', in_if: 'not in_copy', out_if: 'not out_copy' };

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
 * Returns the place in the network that some fields ask about.
 * @param {string[]} fields
 */
function placeOf(fields) {
  const has = (/** @type {RegExp} */ pattern) => fields.some((name) => pattern.test(name));
  if (has(/^(in|\*)_(if|external)/)) return 'in_if';
  return has(/^out_(if|external)/) ? 'out_if' : undefined;
}

/**
 * Returns the condition that leaves out the copies among a query's flows, or an empty text if the user selects them.
 * A router inside the network adds nothing to the total, so a question about routers needs another condition.
 * @param {Query} query @param {string[]} by
 */
export function onceFor(query, by) {
  const [tested, inputs] = [fieldsOf(query.where), flowInputs(query)];
  const named = [...tested, ...by];
  if (summaryOf(query) || named.some((name) => /^(uncounted|direction|(in|out|\*)_copy)$/.test(name))) return '';
  const isAboutRouters = named.some((name) => /^(exporter|source|topic)/.test(name)) || inputs.some(({ topic }) => topic && !covers(query.topic, topic))
    || (inputs.length > 0 && inputs.every(({ external }) => external === 'none'));
  return ONCE[placeOf(tested) ?? placeOf(by) ?? (isAboutRouters ? 'in_if' : 'network')];
}

/**
 * Returns the query with a further condition, if there is one.
 * @param {Query} query @param {string} test @returns {Query}
 */
export const restricted = (query, test) => (test ? { ...query, where: narrowed(query.where, test) } : query);

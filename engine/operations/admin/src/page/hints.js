// Finds a misspelled field, and the likely cause of an empty result, by trying searches that change one part at a time.

import { changed } from './address.js';
import { element, notice } from './dom.js';
import { toEvent } from './event.js';
import { narrowed } from './filter.js';
import { between, NO_PAGE, selection, times } from './query.js';
import { parseSearch, treeOf } from './search-syntax.js';
import { leavesOf, readingOf, searchParameters, termsOf, withLeaves, word } from './search-tree.js';
import { timeText } from './time.js';

/** @typedef {import('./query.js').Query} Query */
/** @typedef {[text: string, action?: string, changes?: import('./address.js').Changes]} Hint */
/** @typedef {(search: object) => Promise<number | undefined>} Newest Returns the time of the newest match. */
/** @typedef {import('./search.js').Searches} Searches */
/** @typedef {import('./search-tree.js').Tree} Tree */
/** @typedef {import('./suggestions.js').Suggestions} Suggestions */

/**
 * Returns whether two names differ by at most two letters, apart from their case.
 * @param {string} one @param {string} other
 */
function isSimilar(one, other) {
  let costs = [...Array(other.length + 1).keys()];
  for (const [row, letter] of one.toLowerCase().split('').entries()) {
    const next = [row + 1];
    for (let at = 0; at < other.length; at += 1) next.push(Math.min(next[at] + 1, costs[at + 1] + 1, costs[at] + Number(letter !== other[at].toLowerCase())));
    costs = next;
  }
  return costs[other.length] <= Math.min(2, one.length / 2);
}

/**
 * Returns the field that a comparison names, or that a word such as `user=root` may have been meant to.
 * @param {import('./search-tree.js').Term | import('./search-tree.js').Test} leaf
 */
const fieldOf = (leaf) => (leaf.type === 'test' ? leaf.field : /^[a-z_][\w.-]*(?==.)/i.exec(leaf.value)?.[0]);

/**
 * Returns a term with the wildcard that it needs as the value of a field.
 * @param {import('./search-tree.js').Term} term
 */
const typedText = ({ type, value }) => (type === 'part' ? `${value}*` : value);

/**
 * Returns the parameters for a search in which one term is corrected.
 * @param {Tree} tree @param {Tree} leaf @param {Tree} corrected
 */
const replaced = (tree, leaf, corrected) => searchParameters(readingOf(withLeaves(tree, (each) => (each === leaf ? corrected : each))));

/** @param {Query} query @param {Newest} newest @param {Suggestions} suggestions @returns {Promise<Hint | undefined>} */
async function misspelling(query, newest, suggestions) {
  const tree = treeOf(query);
  for (const { leaf } of leavesOf(tree)) {
    const name = fieldOf(leaf);
    const fields = name ? await suggestions.fields(query.topic) : [];
    const meant = name && !fields.includes(name) && (fields.find((known) => isSimilar(name, known)) ?? fields.find((known) => name.length > 2 && known.startsWith(name)));
    if (!meant || await newest({ filter: query.topic, ...times(query), ...(leaf.type === 'test' ? { where: name } : { words: [`${name}=`] }) })) continue;
    const corrected = parseSearch(meant + (leaf.type === 'test' ? leaf.text : typedText(leaf)).slice(name.length), query);
    return [`The events have no field ${name}.`, `Use ${meant}`, replaced(tree, leaf, corrected)];
  }
}

/**
 * Recognizes `app:nginx`, which tests a field in other systems.
 * @param {Query} query @param {Newest} newest @param {Suggestions} suggestions @returns {Promise<Hint | undefined>}
 */
async function colonSyntax(query, newest, suggestions) {
  const tree = treeOf(query);
  for (const { leaf } of leavesOf(tree)) {
    const [, name, value] = leaf.type === 'test' ? [] : /^([a-z_][\w.-]*):([^\s"']+)$/i.exec(typedText(leaf)) ?? [];
    if (!name || !(await suggestions.fields(query.topic)).includes(name) || await newest({ filter: query.topic, ...times(query), words: [`${name}:`] })) continue;
    const meant = `${name}=${value}`;
    return ['To test a field, write `=` instead of `:`.', `Use ${meant}`, replaced(tree, leaf, parseSearch(meant, query))];
  }
}

/** @param {Query} query @param {Newest} newest @param {string} once @returns {Promise<Hint>} */
async function diagnose(query, newest, once) {
  const { topic, where, words, text, sinceMs, untilMs } = query;
  if (topic.includes('*')) {
    const meant = topic.split('/').map((level, at, all) => (!level.includes('*') ? level : at === all.length - 1 ? '#' : '+')).join('/');
    return ['In a topic, * is not a wildcard: + matches one level, and # matches the rest.', `Search ${meant}`, { topic: meant }];
  }
  const [all, range] = [selection(query), times(query)];
  if (once.includes('uncounted') && !once.includes('in_copy') && await newest({ ...all, ...range, where: narrowed(where, 'uncounted') })) {
    return ["The matching flows do not cross an interface in the input's `external`, so totals leave them out.", 'Count them at each router', { where: narrowed(where, 'not in_copy') }];
  }
  if ((where || words || text) && await newest({ filter: topic, ...range })) {
    // A pair such as `user=alice` is often part of a message, and not a field.
    const pairs = readingOf(withLeaves(treeOf(query), (leaf) => (leaf.type === 'test' && leaf.operator === '==' ? word(`${leaf.field}=${leaf.value}`) : leaf)));
    if (where.includes('==') && await newest({ ...selection({ ...query, ...pairs }), ...range })) {
      return ['No field has this value, but it occurs in the text of events.', 'Search for it as words', searchParameters(pairs)];
    }
    if (termsOf(words).slice(0, -1).includes('not')) return ['Before a word, `not` in lower case is itself a word. To exclude a word, write `-word` or `NOT word`.'];
    if (words && (!(where || text) || await newest({ ...all, ...range, words: [] }))) {
      return ['No event in this time range has all of these as whole words.', 'Search for them as text', { words: null, text: words.replace(/^"([^"]+)"$/, '$1'), case: 'ignore' }];
    }
    if (text && !query.ignoresCase && await newest({ ...all, ...range, ignore_case: true })) return ['The text occurs only in another case.', 'Match any case', { case: 'ignore' }];
    if (text && (!where || await newest({ filter: topic, where, ...range }))) return ['No event in this time range contains the text.', 'Remove the text', { text: null }];
    return ['The topics have events in this time range, but none matches the filter.', 'Remove the filter', { where: null }];
  }
  const newestMs = await newest({ filter: topic });
  if (newestMs) {
    const halfMs = Math.ceil((untilMs - sinceMs) / 2);
    return [`These topics have no events in this time range. Their newest is from ${timeText(newestMs)}.`, 'Go to that time', between(newestMs - halfMs, newestMs + halfMs)];
  }
  const parent = `${topic.replace(/\/$/, '')}/#`;
  if (!topic.endsWith('#') && await newest({ filter: parent })) return [`There are events below ${topic}, but a topic matches only itself.`, `Search ${parent}`, { topic: parent }];
  return topic === '#' ? ['No events have been stored yet.'] : [`No stored event has a topic that matches ${topic}.`, 'Search all topics', { topic: '#' }];
}

/**
 * Adds a hint to the notices. Returns whether there is one.
 * @param {Searches} searches @param {(newest: Newest) => Promise<Hint | undefined>} find
 */
async function addHint(searches, find) {
  /** @type {Newest} */
  async function newest(search) {
    /** @type {number | undefined} */
    let ms;
    await searches.probe({ ...search, last: 1 }, (line) => line.topic && (ms = toEvent(line).ms));
    return ms;
  }
  // A hint is optional, so a failure to find one is not an error.
  const [text, action, changes] = await find(newest).catch(() => undefined) ?? [];
  if (text) searches.notices.append(notice('hint', `${text} `, action ? element('a', { href: changed({ ...NO_PAGE, ...changes }) }, action) : ''));
  return Boolean(text);
}

/** @param {Query} query @param {Searches} searches @param {Suggestions} suggestions */
export const nameMisspelledField = (query, searches, suggestions) => addHint(searches, async (newest) => (
  await misspelling(query, newest, suggestions) ?? colonSyntax(query, newest, suggestions)));

/** @param {Query} query @param {Searches} searches @param {string} once The condition that the engine has added to the filter. */
export const explainEmpty = (query, searches, once = '') => addHint(searches, (newest) => diagnose(query, newest, once));

// The meaning of a search as a tree, and its translation into the parameters of the address.

import { quoted } from './filter.js';

/** @typedef {{type: 'word' | 'text' | 'part', value: string}} Term It is searched in all fields. Only `text` has a case. */
/**
 * A condition in the filter language. `isRaw` marks a whole filter that only the engine can read.
 * @typedef {{type: 'test', text: string, field?: string, operator?: string, value?: string, isRaw?: boolean}} Test
 */
/** @typedef {{type: 'and' | 'or' | 'not', parts: Tree[]}} Branch */
/** @typedef {Term | Test | Branch} Tree */
/** @typedef {Pick<import('./query.js').Query, 'where' | 'words' | 'text' | 'ignoresCase'>} Reading */

const LETTER = /[\p{L}\p{N}]/u;
/** The scripts in which nothing shows where a word ends. Korean has spaces, but attaches its particles. */
const UNSPACED = /[\p{sc=Han}\p{sc=Hiragana}\p{sc=Katakana}\p{sc=Bopomofo}\p{sc=Hangul}\p{sc=Thai}\p{sc=Lao}\p{sc=Khmer}\p{sc=Myanmar}]/u;
const OPERATORS = { word: 'has', text: 'contains', part: 'icontains' };

/**
 * Splits words at spaces, except within double quotes. Leaves out punctuation between them.
 * @param {string} words
 */
export function termsOf(words) {
  const all = [...words.matchAll(/"([^"]+)"|\S+/g)].map(([term, phrase]) => phrase ?? term);
  const terms = all.filter((term) => LETTER.test(term));
  return terms.length > 0 ? terms : all;
}

/**
 * Returns the term for a word or a phrase. If it has no recognizable ends, it matches any part of a value.
 * @param {string} value @returns {Term}
 */
export const word = (value) => ({ type: LETTER.test(value) && !UNSPACED.test(value) ? 'word' : 'part', value });

/** @param {'and' | 'or'} type @param {Tree[]} trees @returns {Tree} */
export function joined(type, trees) {
  const parts = trees.flatMap((tree) => (tree.type === type ? tree.parts : [tree]));
  return parts.length === 1 ? parts[0] : { type, parts };
}

/**
 * Returns the parts of a search that an event must all match.
 * @param {Tree} tree
 */
export const requiredOf = (tree) => (tree.type === 'and' ? tree.parts : [tree]);

/** @param {Tree} tree @returns {{leaf: Term | Test, isNegated: boolean}[]} */
export const leavesOf = (tree, isNegated = false) => (
  'parts' in tree ? tree.parts.flatMap((part) => leavesOf(part, isNegated !== (tree.type === 'not'))) : [{ leaf: tree, isNegated }]);

/** @param {Tree} tree @param {(leaf: Term | Test) => Tree} replace @returns {Tree} */
export const withLeaves = (tree, replace) => ('parts' in tree ? { ...tree, parts: tree.parts.map((part) => withLeaves(part, replace)) } : replace(tree));

/**
 * Returns whether a part of a branch needs parentheses.
 * @param {Branch} branch @param {Tree} part
 */
export const isGrouped = ({ type }, part) => (part.type === 'test' ? Boolean(part.isRaw) : part.type === 'or' || (part.type === 'and' && type === 'not'));

/**
 * Writes a tree in the filter language.
 * @param {Tree} tree @returns {string}
 */
export function filterText(tree) {
  if (tree.type === 'test') return tree.text;
  if (!('parts' in tree)) return `* ${OPERATORS[tree.type]} ${quoted(tree.value)}`;
  const parts = tree.parts.map((part) => (isGrouped(tree, part) ? `(${filterText(part)})` : filterText(part)));
  return tree.type === 'not' ? `not ${parts[0]}` : parts.join(` ${tree.type} `);
}

/**
 * Divides a search into its required words and text, which the engine finds fastest, and a filter for the rest.
 * @param {Tree} tree @returns {Reading}
 */
export function readingOf(tree) {
  const terms = requiredOf(tree).flatMap((part) => (part.type === 'test' || 'parts' in part ? [] : [part]));
  const words = terms.filter(({ type, value }) => type === 'word' && !value.includes('"'));
  const text = terms.find(({ type }) => type !== 'word');
  const taken = new Set(/** @type {unknown[]} */ ([...words, text]));
  return {
    where: filterText(joined('and', requiredOf(tree).filter((part) => !taken.has(part)))),
    words: words.map(({ value }) => (/\s/.test(value) ? `"${value}"` : value)).join(' '),
    text: text?.value ?? '',
    ignoresCase: text?.type === 'part',
  };
}

/**
 * Returns the parameters of the address for a search.
 * @param {Reading} reading
 */
export const searchParameters = ({ where, words, text, ignoresCase }) => ({ where, words, text, case: ignoresCase ? 'ignore' : null });

// Marks the text that a search matched.

import { element } from './dom.js';
import { escaped } from './filter.js';
import { treeOf } from './search-syntax.js';
import { leavesOf } from './search-tree.js';

// These follow the engine's rules for words, in `record/src/words`.
const CJK = String.raw`[\u1100-\u11ff\u2e80-\u9fff\ua960-\ua97f\uac00-\ud7ff\uf900-\ufaff\uff66-\uffdf\u{1aff0}-\u{1b16f}\u{20000}-\u{3ffff}]`;
const ESCAPE = String.raw`\\(?:[bfnrtv]|u[\da-f]{4}|x[\da-f]{2}|[0-3][0-7]{2})|\^[IJM]|#(?:0[0-3][0-7]|177)|%[0-7][\da-f]`;
const COLOR = String.raw`(?:\x1b|\\(?:e|u001b|x1b|033)|\^\[|#033|%1b)[[(][\d:;?]*[a-z]`;
const WORD_END = String.raw`(?:(?!(?<=[\p{L}\p{N}])[\p{L}\p{N}])|(?<=${CJK})(?!${CJK})|(?<!${CJK})(?=${CJK})|(?<=İ))`;
const WORD_START = `(?:${WORD_END}|(?<=${ESCAPE}|${COLOR}))`;
const ANY_I = String.raw`(?:[iı]\u0307?|İ)`;
/** Number of characters that are kept before a match, if the start of a long text is cut. */
const LEAD_CHARACTERS = 60;
/** A filter's regular expression can take quadratic time, so it sees a long text in pieces of this length. */
const PIECE_CHARACTERS = 8192;
const MARKS_MAX = 1000;

/** Escapes text for the flag `i`, which does not cover Turkish. @param {string} text */
const caseless = (text) => escaped(text).replace(new RegExp(ANY_I, 'giu'), ANY_I);

/**
 * Rewrites an escape of a filter's regular expression. A browser's `\w` and `\b` know only ASCII, and the flag `u` rejects
 * most escaped punctuation.
 * @param {string} escape @param {string} letter
 */
function unicodeEscape(escape, letter) {
  const word = String.raw`\p{ID_Continue}`;
  /** @type {Record<string, string>} */
  const classes = { w: word, W: word.replace('p', 'P'), b: `(?:(?<=${word})(?!${word})|(?<!${word})(?=${word}))` };
  return classes[letter] ?? (/\w/.test(letter) ? escape : `\\u{${letter.charCodeAt(0).toString(16)}}`);
}

/**
 * Converts a regular expression of a filter. Unlike the engine, a browser can take very long for repeated groups or for
 * several repetitions, so those are not highlighted.
 * @param {string} source
 */
function regex(source) {
  if (/\)[*+{]/.test(source) || (source.match(/[*+{]|(?<!\()\?/g)?.length ?? 0) > 2) return undefined;
  try {
    const unicode = source.replace(/^\(\?i\)/, '').replace(/\\(.)/g, unicodeEscape);
    return new RegExp(unicode, source.startsWith('(?i)') ? 'giu' : 'gu');
  } catch {
    return undefined;
  }
}

/** @param {import('./search-tree.js').Term | import('./search-tree.js').Test} leaf */
function patternOf(leaf) {
  const { value = '' } = leaf;
  const kind = leaf.type === 'test' ? leaf.operator : leaf.type;
  // The term is tested first, because most positions fail that at once.
  if (kind === 'word') return new RegExp(`(?=${caseless(value)})${WORD_START}${caseless(value)}${WORD_END}`, 'giu');
  if (kind === 'part') return new RegExp(caseless(value), 'giu');
  if (kind === 'matches') return regex(value);
  return kind === 'text' || kind === 'contains' ? new RegExp(escaped(value), 'g') : undefined;
}

/** @param {string} value @param {RegExp} pattern @param {number} pieceLength */
function* matchesIn(value, pattern, pieceLength) {
  for (let start = 0; start < value.length; start += pieceLength) {
    for (const { index, 0: match } of value.slice(start, start + pieceLength).matchAll(pattern)) if (match) yield { index: start + index, match };
  }
}

/**
 * Returns a function that shows up to `lengthMax` characters of a field's text, or of a payload if `field` is undefined.
 * @param {import('./query.js').Query} query
 */
export function highlighter(query) {
  const patterns = leavesOf(treeOf(query)).flatMap(({ leaf, isNegated }) => {
    const pattern = !isNegated && patternOf(leaf);
    const { field, operator } = leaf.type === 'test' ? leaf : {};
    return pattern ? [{ field, pattern, pieceLength: operator === 'matches' ? PIECE_CHARACTERS : Infinity }] : [];
  });

  return (/** @type {string | undefined} */ field, /** @type {string} */ value, /** @type {number} */ lengthMax) => {
    const own = patterns.filter((each) => !field || (each.field ?? field) === field);
    const matches = own.flatMap(({ pattern, pieceLength }) => [...matchesIn(value, pattern, pieceLength).take(MARKS_MAX)]).sort((one, other) => one.index - other.index);
    let at = matches[0]?.index > lengthMax - LEAD_CHARACTERS ? matches[0].index - LEAD_CHARACTERS : 0;
    const end = at + lengthMax;
    /** @type {import('./dom.js').Child[]} */
    const parts = [at > 0 ? '…' : ''];
    for (const { index, match } of matches) {
      const [from, until] = [Math.max(index, at), Math.min(index + match.length, end)];
      if (from >= until) continue;
      parts.push(value.slice(at, from), element('mark', {}, value.slice(from, until)));
      at = until;
    }
    return [...parts, value.slice(at, end), end < value.length ? '…' : ''];
  };
}

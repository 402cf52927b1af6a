// Marks the text that a search matched.

import { element } from './dom.js';
import { termsOf } from './query.js';

// These follow the engine's rules for words, in `record/src/words`.
const CJK = String.raw`[\u1100-\u11ff\u2e80-\u9fff\ua960-\ua97f\uac00-\ud7ff\uf900-\ufaff\uff66-\uffdf\u{1aff0}-\u{1b16f}\u{20000}-\u{3ffff}]`;
const ESCAPE = String.raw`\\(?:[bfnrtv]|u[\da-f]{4}|x[\da-f]{2}|[0-3][0-7]{2})|\^[IJM]|#(?:0[0-3][0-7]|177)|%[0-7][\da-f]`;
const COLOR = String.raw`(?:\x1b|\\(?:e|u001b|x1b|033)|\^\[|#033|%1b)[[(][\d:;?]*[a-z]`;
const WORD_END = String.raw`(?:(?!(?<=[\p{L}\p{N}])[\p{L}\p{N}])|(?<=${CJK})(?!${CJK})|(?<!${CJK})(?=${CJK})|(?<=İ))`;
const WORD_START = `(?:${WORD_END}|(?<=${ESCAPE}|${COLOR}))`;
const ANY_I = String.raw`(?:[iı]\u0307?|İ)`;
const TEXT_CONDITION = /(\bnot\s+)?([\w.]+)\s+(contains|matches)\s+(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\.)*)')/gi;
/** Number of characters that are kept before a match, if the start of a long text is cut. */
const LEAD_CHARACTERS = 60;
/** @type {Record<string, string>} */
const ESCAPES = { n: '\n', r: '\r', t: '\t' };

/** @param {string} text */
const escaped = (text) => text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&');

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

/**
 * Returns a function that shows up to `lengthMax` characters of a field's text, or of a payload if `field` is undefined.
 * @param {import('./query.js').Query} query
 */
export function highlighter({ words, text, where, ignoresCase }) {
  /** @type {{field?: string, pattern?: RegExp}[]} */
  const patterns = [...where.matchAll(TEXT_CONDITION)].filter((match) => !match[1]).map(([, , field, operator, double, single]) => {
    const value = (double ?? single).replace(/\\([nrt\\"'])/g, (_, letter) => ESCAPES[letter] ?? letter);
    return { field, pattern: operator.toLowerCase() === 'matches' ? regex(value) : new RegExp(escaped(value), 'g') };
  });
  for (const term of termsOf(words)) patterns.push({ pattern: new RegExp(`${WORD_START}${caseless(term)}${WORD_END}`, 'giu') });
  if (text) patterns.push({ pattern: ignoresCase ? new RegExp(caseless(text), 'giu') : new RegExp(escaped(text), 'g') });

  return (/** @type {string | undefined} */ field, /** @type {string} */ value, /** @type {number} */ lengthMax) => {
    const found = patterns.flatMap((each) => (each.pattern && (!field || (each.field ?? field) === field) ? [...value.slice(0, 8192).matchAll(each.pattern)] : []));
    const matches = found.filter((match) => match[0]).sort((one, other) => one.index - other.index);
    let at = matches[0]?.index > lengthMax - LEAD_CHARACTERS ? matches[0].index - LEAD_CHARACTERS : 0;
    const end = at + lengthMax;
    /** @type {import('./dom.js').Child[]} */
    const parts = [at > 0 ? '…' : ''];
    for (const { index, 0: match } of matches) {
      const [from, until] = [Math.max(index, at), Math.min(index + match.length, end)];
      if (from >= until) continue;
      parts.push(value.slice(at, from), element('mark', {}, value.slice(from, until)));
      at = until;
    }
    return [...parts, value.slice(at, end), end < value.length ? '…' : ''];
  };
}

// Translates between the text of the search box and the filter, the words and the text of a search.

import { narrowed, quoted } from './filter.js';
import { termsOf } from './query.js';

/** @typedef {Pick<import('./query.js').Query, 'where' | 'words' | 'text' | 'ignoresCase'>} Reading */
/** @typedef {import('./query.js').Query['kind']} Kind */

/**
 * Joins regular expressions into one that ignores case.
 * @param {TemplateStringsArray} text @param {RegExp[]} parts
 */
const pattern = (text, ...parts) => new RegExp(String.raw(text, ...parts.map(({ source }) => `(?:${source})`)), 'i');

const QUOTED = /"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|`[^`]*`/;
const ADDRESS = /\d+(?:\.\d+){3}|(?:[\da-f]*:){2,7}[\da-f.]*/;
const NETWORK = pattern`${ADDRESS}/\d+`;
const FIELD = /`[^`]*`|(?:\*_|[a-z_@])[\w.-]*(?:\/\d+)*/;
const TEXT_FIELD = /hostname|app|procid|msgid|message|tags\.\w+/;
const COMPARISON = pattern`(${FIELD})\s*([=!<>]=|[=<>])\s*(${QUOTED}|[^\s()&|]*)`;
/** These operators are also English words, so they count only before a value that fits. */
const MEMBERSHIP = pattern`${FIELD}\s+(?:not\s+)?in\s*(?:\{(?:${QUOTED}|[^}"'])*\}?|@\w+|${NETWORK}|[\w.:]+\.\.[\w.:]+)`;
const MATCH = pattern`${FIELD}\s+(?:contains|matches)\s*${QUOTED}|tcp_flags\s+has\s+[\w+]+`;
/** The names that test for a field after `not` or in a longer filter. Any other is a word, as in `not found`. */
const PRESENCE = pattern`\x60[^\x60]*\x60|(?:${TEXT_FIELD}|uncounted|discarded|exporter|(?:src|dst|in|out|nat|reverse|sampling)_\w+)\b`;
const TEST = pattern`(?:not\b\s*|[!(]\s*)*(?:${COMPARISON}|${MEMBERSHIP}|${MATCH}|${PRESENCE})(?:\s*\))*`;
const FILTER = pattern`(?:and\s+)?(?<filter>${TEST}(?:\s*(?:\b(?:and|or)\b|&&|\|\|)\s*${TEST})*)(?:\s+and)?`;
const TEXT = pattern`text:(?<exact>${QUOTED}|\S+)|\*(?<part>${QUOTED}|[^*]+)\*`;
const ITEM = pattern`where:(?<verbatim>[^]*)|(?:${FILTER}|${TEXT}|(?<network>${NETWORK}))(?!\S)|"[^"]+"|\S+`;
/** The values that a filter has without quotes. */
const TYPED = pattern`^(?:-?\d+(?:\.\d+)?(?:e[+-]?\d+)?|0x[\da-f]+|true|false|null|${ADDRESS}|${NETWORK}|\d{4}-\d\d-\d\dT\S+)$`;
const NAMED_VALUES = /^((syslog\.)?(severity|facility)|protocol|tcp_flags)$/;
const SYSLOG_FIELD = pattern`^(?:${TEXT_FIELD}|severity|facility|source|topic)$`;
/** A pair as it appears in a log message. */
const PAIR = pattern`^([a-z_][\w.-]*)=(?:${QUOTED}|(?!=)[^\s&|]*)$`;
/** @type {Record<string, string>} */
const ESCAPES = { n: '\n', r: '\r', t: '\t' };

/** @param {string} text */
const unquoted = (text) => (pattern`^${QUOTED}$`.test(text) ? text.slice(1, -1).replace(/\\([nrt"'\\])/g, (_, letter) => ESCAPES[letter] ?? letter) : text);

/**
 * Rewrites comparisons such as `app=nginx` in the filter language.
 * @param {string} filter @param {(pair: string) => boolean} isPasted
 */
const strict = (filter, isPasted) => filter.replace(new RegExp(pattern`${COMPARISON}|${QUOTED}`, 'gi'), (all, field, operator, value) => {
  if (isPasted(all)) return `message contains ${quoted(all)}`;
  if (!value || /[<>]/.test(operator)) return all;
  const isText = !/^["'`]/.test(value) && (pattern`^${TEXT_FIELD}$`.test(field) || !(TYPED.test(value) || NAMED_VALUES.test(field)));
  return isText || operator === '=' ? `${field} ${operator === '!=' ? '!=' : '=='} ${isText ? quoted(value) : value}` : all;
});

/**
 * @param {string} input @param {Kind} kind
 * @param {string[]} [fields] The fields of recent events. A pair such as `user=root` is text unless it names one.
 * @returns {Reading}
 */
export function parseSearch(input, kind, fields) {
  const isPasted = (/** @type {string} */ pair) => {
    const name = PAIR.exec(pair)?.[1];
    return Boolean(name && fields && !fields.includes(name) && !(SYSLOG_FIELD.test(name) && name === name.toLowerCase()));
  };
  const filters = [];
  const words = [];
  let text = '';
  let ignoresCase = false;
  for (const { 0: item, groups: { verbatim, filter, exact, part, network } = {} } of input.matchAll(new RegExp(ITEM, 'gi'))) {
    if (verbatim?.trim()) filters.push(verbatim.trim());
    else if (filter && !/["'`]/.test(filter) && filter.split(/\s+/).every(isPasted)) words.push(filter);
    else if (filter && !/^[\w.]+$/.test(filter)) filters.push(strict(filter, isPasted));
    else if (network) filters.push(`${kind === 'syslog' ? 'source' : '*_addr'} in ${network}`);
    else if ((exact || part) && !text) {
      text = unquoted(exact ?? part);
      ignoresCase = !exact;
    } else words.push(item);
  }
  const where = filters.reduce((all, next) => narrowed(all, all && /\bor\b|\|\|/i.test(next) ? `(${next})` : next), '');
  return { where, words: words.join(' '), text, ignoresCase };
}

/**
 * Returns the plainest input that means the same as the parameters of a link.
 * @param {Reading} reading @param {Kind} kind
 */
export function searchText(reading, kind) {
  const { where, words, text, ignoresCase } = reading;
  const meaning = (/** @type {Reading} */ each) => JSON.stringify([each.where, termsOf(each.words), each.text]);
  const part = text && (ignoresCase ? `*${/^\w+$/.test(text) ? text : quoted(text)}*` : `text:${quoted(text)}`);
  const phrases = termsOf(words).map((term) => (term.includes('"') ? term : `"${term}"`)).join(' ');
  const inputs = [where, where && `where: ${where}`].flatMap((filter) => [words, phrases].map((terms) => [terms, part, filter].filter(Boolean).join(' ')));
  return inputs.find((input) => meaning(parseSearch(input, kind)) === meaning(reading)) ?? inputs[3];
}

// Writes values and conditions in the filter language, so that a sender's text cannot change a filter's meaning.

import { measure } from './format.js';

/** @type {Map<string, Record<number, string>>} The names that the filter language has for numbers. */
const NAMES = new Map(Object.entries({
  severity: ['emerg', 'alert', 'crit', 'err', 'warning', 'notice', 'info', 'debug'],
  facility: ('kern user mail daemon auth syslog lpr news uucp cron authpriv ftp ntp audit alert clock '
    + 'local0 local1 local2 local3 local4 local5 local6 local7').split(' '),
  protocol: { 1: 'icmp', 2: 'igmp', 6: 'tcp', 17: 'udp', 47: 'gre', 50: 'esp', 51: 'ah', 58: 'icmpv6', 89: 'ospf', 132: 'sctp' },
}));
const TCP_FLAGS = ['fin', 'syn', 'rst', 'psh', 'ack', 'urg', 'ece', 'cwr', 'ae'];
const IPV4 = /^((25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)\.){3}(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)$/;
const PREFIX = /(\/\d+){1,2}$/;
/** A key of this length may have been cut, at a character boundary before 255 bytes. */
const CUT_KEY_BYTES = 252;

/**
 * Returns a value as it is shown, such as `tcp` for protocol 6.
 * @param {string} field @param {unknown} value
 */
export function valueText(field, value) {
  if (typeof value === 'string') return value;
  if (field === 'tcp_flags' && typeof value === 'number' && value > 0 && (value & 511) === value) return TCP_FLAGS.filter((_, bit) => value >> bit & 1).join('+');
  return (typeof value === 'number' && NAMES.get(field)?.[value]) || JSON.stringify(value);
}

/**
 * Like `valueText`, but rounds speeds and rates, so the result is not for filters.
 * @param {string} field @param {unknown} value
 */
export function shortText(field, value) {
  if (typeof value === 'number' && /^(in|out)_if_speed$/.test(field)) return measure(value, 'bit/s');
  return typeof value === 'number' && /^(reverse_)?(bits|packets)_per_s$/.test(field) ? measure(value) : valueText(field, value);
}

/**
 * Returns the names in a filter: its fields, and values such as `tcp`.
 * @param {string} filter
 */
export const fieldsOf = (filter) => (filter.replace(/"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'/g, ' ').match(/[\w.:*@]+/g) ?? [])
  .filter((word) => /^(?!(and|or|not|in|contains|matches|has)$)[a-z_*][\w.]*$/i.test(word));

/** @param {string} field */
export const fieldName = (field) => (/^(?!(and|or|not)$)(\*_|[a-z_])\w*(\.\w+)*$/i.test(field) ? field : `\`${field}\``);

/** @param {string} text */
export const quoted = (text) => `"${text.replace(/["\\]/g, '\\$&').replaceAll('\n', '\\n').replaceAll('\r', '\\r').replaceAll('\t', '\\t')}"`;

/** Escapes text for a regular expression. @param {string} text */
export const escaped = (text) => text.replace(/[\\^$.*+?()[\]{}|]/g, '\\$&');

/** @param {string} field @param {unknown} value */
export const literal = (field, value) => (typeof value !== 'string' || IPV4.test(value) ? valueText(field, value) : quoted(value));

/**
 * Returns a condition for the events in which a field has this value, or in which it is absent.
 * @param {string} field @param {unknown} value
 */
export const condition = (field, value) => (value === null || value === undefined ? `not ${fieldName(field)}` : `${fieldName(field)} == ${literal(field, value)}`);

/**
 * Like `condition`, for a key of a group, which can be a network or the start of a long text.
 * @param {string} field @param {unknown} value
 * @param {boolean} hasAddress Whether the events have a network's address, which is faster to search. Rows lack it.
 */
export function keyCondition(field, value, hasAddress = true) {
  const name = hasAddress ? field.replace(PREFIX, '') : field;
  if (typeof value !== 'string') return condition(name, value);
  if (name !== field && /^[\da-f.:]+\/\d+$/.test(value)) return `${fieldName(name)} in ${value}`;
  const isCut = new TextEncoder().encode(value).length >= CUT_KEY_BYTES;
  return isCut ? `${fieldName(name)} contains ${literal(name, value)}` : condition(name, value);
}

/**
 * Negates a condition.
 * @param {string} test
 */
export const negated = (test) => (test.startsWith('not ') ? test.slice('not '.length) : `not ${test}`);

/**
 * Adds a condition to a filter.
 * @param {string} filter @param {string} test
 */
export function narrowed(filter, test) {
  if (filter === '' || filter === test) return test;
  return /\bor\b|\|\|/i.test(filter) ? `(${filter}) and ${test}` : `${filter} and ${test}`;
}

/**
 * Returns whether a topic matches a topic filter. Wildcards in `topic` are taken as ordinary levels.
 * @param {string} filter @param {string} topic
 */
export function covers(filter, topic) {
  const [wanted, levels] = [filter.split('/'), topic.split('/')];
  const isOpen = wanted.at(-1) === '#';
  return (isOpen || wanted.length === levels.length) && wanted.every((level, at) => level === '#' || level === levels[at] || (level === '+' && at < levels.length));
}

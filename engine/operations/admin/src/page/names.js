// Finds the names of numbers: well-known ports, and the fields that lookups have added, such as `in_if_name`.

import { toEvent } from './event.js';
import { condition, narrowed } from './filter.js';
import { times } from './query.js';

/** @typedef {Map<string, unknown>} Fields */

/** @type {Record<number, string>} */
const SERVICES = {
  21: 'ftp', 22: 'ssh', 23: 'telnet', 25: 'smtp', 53: 'dns', 67: 'dhcp', 80: 'http', 123: 'ntp', 161: 'snmp', 179: 'bgp', 389: 'ldap', 443: 'https',
  445: 'smb', 500: 'ike', 514: 'syslog', 587: 'submission', 636: 'ldaps', 873: 'rsync', 993: 'imaps', 1194: 'openvpn', 1433: 'mssql', 1900: 'ssdp',
  2049: 'nfs', 3306: 'mysql', 3389: 'rdp', 3478: 'stun', 4500: 'ipsec', 4789: 'vxlan', 5060: 'sip', 5432: 'postgresql', 6379: 'redis',
  8080: 'http-alt', 8443: 'https-alt', 11211: 'memcached', 51820: 'wireguard',
};
const NAMED_FIELD = /^(exporter|source|(in|out)_if|(src|dst)_(as|addr))$/;

/** @param {string} field */
export const isInterface = (field) => field === 'in_if' || field === 'out_if';

/**
 * Returns whether a field only describes another one of `fields`.
 * @param {string} field @param {string[]} fields
 */
export const isDetail = (field, fields) => fields.some((other) => ['name', 'description', 'speed'].some((detail) => field === `${other}_${detail}`));

/** @param {string} field @param {unknown} value */
export const serviceOf = (field, value) => (field.endsWith('_port') && typeof value === 'number' ? SERVICES[value] : undefined);

/**
 * Returns the name and the description that an event has for one of its fields, or an empty text.
 * @param {string} field @param {Fields} [fields]
 */
export const nameOf = (field, fields) => (
  NAMED_FIELD.test(field) ? [...new Set(['name', 'description'].map((detail) => String(fields?.get(`${field}_${detail}`) ?? '')))].filter(Boolean).join(' · ') : '');

/**
 * Returns the fields of each group's newest event, which has its current names.
 * @param {import('./search.js').Searches} searches @param {string} topic @param {{sinceMs: number, untilMs: number}} range
 * @param {string[]} by @param {unknown[][]} keys
 */
export async function loadDetails(searches, topic, range, by, keys) {
  /** @type {Fields[]} */
  const found = [];
  for (const [index, key] of keys.entries()) {
    const where = by.flatMap((field, at) => (NAMED_FIELD.test(field) ? [condition(field, key[at])] : [])).reduce(narrowed, '');
    if (where) await searches.probe({ filter: topic, ...times(range), where, last: 1 }, (line) => line.topic && (found[index] = toEvent(line).fields));
    // An interface's index means something else on each router.
    for (const name of found[index]?.keys() ?? []) if (!by.includes('exporter') && /^(in|out)_if_/.test(name)) found[index].delete(name);
  }
  return found;
}

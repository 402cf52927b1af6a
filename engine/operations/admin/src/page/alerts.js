// Lists the active alerts that the user may read. The section is hidden while there are none.

import { link } from './address.js';
import { getJson, hasCode } from './api.js';
import { keepLoaded } from './connection.js';
import { card, element } from './dom.js';
import { condition } from './filter.js';
import { measure } from './format.js';
import { between } from './query.js';
import { sortableTable } from './table.js';
import { timeText } from './time.js';

/**
 * An item in the response of `/alerts`.
 * @typedef {object} ActiveAlert
 * @property {string} name
 * @property {string} id
 * @property {string} topic
 * @property {[string, string | null][]} key
 * @property {[string, string | number | null][]} values
 * @property {number} start_ms
 * @property {boolean} is_clearing
 */

const POLL_INTERVAL_MS = 2000;
const HOUR_MS = 3_600_000;
const ROWS_MAX = 100;
const RATE_SUFFIX = '_per_s';

/** @param {ActiveAlert} alert @returns {import('./table.js').Cell[]} */
function cells({ name, id, topic, key, values, start_ms: startMs, is_clearing: isClearing }) {
  const rates = values.flatMap(([field, value]) => (
    field.endsWith(RATE_SUFFIX) && typeof value === 'number' ? [measure(value, `${field.slice(0, -RATE_SUFFIX.length)}/s`)] : []));
  const range = between(startMs - HOUR_MS, Math.ceil(Date.now() / HOUR_MS) * HOUR_MS);
  return [
    { text: name, href: link('events', { topic, where: condition('alert_id', id), ...range }) },
    key.map(([field, value]) => `${field} ${value ?? '-'}`).join(', '),
    isClearing ? { text: 'clearing', class: 'warning' } : { text: 'active', class: 'problem' },
    { text: timeText(startMs), number: startMs },
    rates.join(', '),
  ];
}

/** @param {AbortSignal} signal @returns {import('./overview.js').Panel} */
export function alerts(signal) {
  const table = sortableTable('alerts', ['alert', 'key', 'state', 'since', 'last rates'], 5);
  const more = element('p', { class: 'quiet' });
  const node = card('Active alerts', table.node, more);
  node.hidden = true;
  keepLoaded(signal, async () => {
    /** @type {ActiveAlert[]} */
    const all = await getJson('alerts', signal);
    table.show(all.slice(0, ROWS_MAX).map(cells));
    more.textContent = all.length > ROWS_MAX ? `The newest ${ROWS_MAX} of ${all.length} are shown.` : '';
    node.hidden = all.length === 0;
    return POLL_INTERVAL_MS;
  }, (error) => node.hidden ||= hasCode(error, 'not_allowed'));
  return { node };
}

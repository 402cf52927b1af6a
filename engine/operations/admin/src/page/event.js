// Parses events into their fields.

/** @typedef {{topic: string, payload?: string, payload_base64?: string, received_time_ns: number, epoch: number | null, offset: number | null}} EventLine */
/**
 * @typedef {object} LogEvent
 * @property {number} ms
 * @property {string} topic
 * @property {string} payload
 * @property {Map<string, unknown>} fields The values of a JSON object, by their dotted paths.
 * @property {number | null} offset
 * @property {string} [stream] The live view does not know it.
 * @property {string} [line] The line of the search, on a page.
 */

/** The fields that a search calculates for flows. */
export const CALCULATED = ['duration', 'bits_per_s', 'packets_per_s'];
export const REVERSE_RATES = ['reverse_bits_per_s', 'reverse_packets_per_s'];
/** The fields of a flow that sums and filters scale. */
export const COUNTERS = ['bytes', 'packets', 'reverse_bytes', 'reverse_packets'];
const PATH_CHARACTERS_MAX = 200;
const rawJson = Reflect.get(JSON, 'rawJSON');

/**
 * Parses JSON. An integer that JavaScript would round becomes an object that `JSON.stringify` prints with all digits.
 * @param {string} text @returns {unknown}
 */
export function parseJson(text) {
  /** @param {string} _ @param {unknown} value @param {{source: string}} [context] */
  const exact = (_, value, context) => (Number.isInteger(value) && !Number.isSafeInteger(value) && context ? rawJson(context.source) : value);
  return JSON.parse(text, /\d{16}/.test(text) ? exact : undefined);
}

/** @param {unknown} value @returns {value is object} */
const isObject = (value) => typeof value === 'object' && value !== null && Object.getPrototypeOf(value) === Object.prototype;

/** @param {object} object @param {string} prefix @param {Map<string, unknown>} fields */
function flatten(object, prefix, fields) {
  for (const [key, value] of Object.entries(object)) {
    if (isObject(value) && Object.keys(value).length && prefix.length < PATH_CHARACTERS_MAX) flatten(value, `${prefix}${key}.`, fields);
    else if (value !== null) fields.set(prefix + key, value);
  }
}

/** @param {import('./search.js').Line} line @returns {LogEvent} */
export function toEvent({ topic = '', payload, payload_base64: base64, received_time_ns: ns = 0, offset = null }) {
  const fields = new Map();
  try {
    const json = parseJson(payload ?? '');
    if (isObject(json)) flatten(json, '', fields);
  } catch {
    // A payload that is not JSON has no fields.
  }
  // JavaScript rounds the nanoseconds, so they are rounded to microseconds before they are cut.
  return { ms: Math.floor(Math.round(ns / 1e3) / 1e3), topic, payload: payload ?? `(base64) ${base64}`, fields, offset };
}

/**
 * Returns the traffic that a flow's counter stands for, as the engine defines it.
 * @param {LogEvent['fields']} fields @param {string} name
 */
const amount = (fields, name) => (
  Number(JSON.stringify(fields.get(`delta_${name}`) ?? fields.get(name))) * Number(fields.get('sampling_ratio') ?? fields.get('sampling_rate') ?? 1));

/**
 * Returns the value of a field that a filter compares.
 * @param {LogEvent['fields']} fields @param {string} name
 */
export function filteredValue(fields, name) {
  const isScaled = COUNTERS.includes(name) && /^(netflow[59]|ipfix|sflow5)$/.test(String(fields.get('format')));
  return isScaled ? amount(fields, name) : fields.get(name);
}

/**
 * Adds the calculated fields to a flow, as the engine defines them.
 * @param {LogEvent} event
 */
export function addCalculated({ fields }) {
  const secondsFrom = (/** @type {unknown} */ start) => (Date.parse(String(fields.get('end'))) - Date.parse(String(start))) / 1000;
  const rate = (/** @type {string} */ name) => amount(fields, name) / secondsFrom(fields.get('delta_start') ?? fields.get('start'));
  const names = [...CALCULATED, ...REVERSE_RATES];
  [secondsFrom(fields.get('start')), 8 * rate('bytes'), rate('packets'), 8 * rate('reverse_bytes'), rate('reverse_packets')].forEach((value, at) => {
    if (fields.has('format') && !fields.has(names[at]) && value >= 0 && value < Infinity) fields.set(names[at], value);
  });
}

/**
 * Returns the names of the events' fields, the most common first.
 * @param {LogEvent[]} events @param {number} countMax
 */
export function fieldNames(events, countMax) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const { fields } of events) for (const name of fields.keys()) counts.set(name, (counts.get(name) ?? 0) + 1);
  return [...counts].sort((one, other) => other[1] - one[1]).slice(0, countMax).map(([name]) => name);
}
